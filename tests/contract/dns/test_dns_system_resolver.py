"""The setting ``dns_resolve_hosts`` with glibc's ``getaddrinfo``, a name server that fails, and search domains."""

import pytest

from tests.support.glibc_resolver import machine, with_glibc, write_hosts

pytestmark = pytest.mark.slow

DEBIAN, RHEL = "files dns", "files dns myhostname"
V4, V6, MOVED, OTHER = "10.0.0.5", "fd00::5", "10.0.0.6", "10.9.9.9"
CHAIN = {"db.corp.example": "db.vendor.example", "db.vendor.example": "pg.cloud.example"}


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize(
    ("sources", "fault", "host"),
    [
        (RHEL, "SERVFAIL", "pg.cloud.example"),
        (RHEL, "REFUSED", "db.corp.example."),
        (RHEL, "SERVFAIL", "db"),
        (RHEL, "timeout", "pg.cloud.example."),
        (DEBIAN, "SERVFAIL", "db"),
    ],
)
@with_glibc
async def test_an_outage_keeps_the_addresses_and_nxdomain_ends_them(sources, fault, host):
    async with machine({**CHAIN, "pg.cloud.example": [V4, V6]}, sources=sources, search="a.example corp.example") as m:
        await m.register(db=[host])
        await m.expect("db", V4, V6)
        m.faults[""] = fault
        await m.expect("db", V4, V6)
        del m.records["pg.cloud.example"]
        m.faults.clear()
        await m.expect("db", host.removesuffix(".") + ".")


@with_glibc
async def test_a_failing_search_domain_does_not_lead_to_the_wildcard_of_the_next():
    records = {"db.corp.example": [V4], "*.apps.example": [OTHER]}
    async with machine(records, search="new.example corp.example apps.example") as m:
        await m.register(db=["db"])
        await m.expect("db", V4)
        m.faults["corp.example"] = "SERVFAIL"
        await m.expect("db", V4)
        m.records["db.new.example"] = [MOVED]
        await m.expect("db", MOVED)
        m.faults.clear()
        del m.records["db.new.example"], m.records["db.corp.example"]
        await m.expect("db", OTHER)


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("fault", ["SERVFAIL", "timeout"])
@pytest.mark.parametrize("first", ["a.example", "service.consul"])
@with_glibc
async def test_a_cname_outlives_the_failure_of_its_search_domain(fault, first):
    records = {**CHAIN, "pg.cloud.example": [V4], "*.apps.example": [OTHER]}
    async with machine(records, search=f"{first} corp.example apps.example") as m:
        await m.register(web=["db"])
        await m.expect("web", V4)
        m.faults["corp.example"] = fault
        await m.expect("web", V4)
        m.faults.clear()
        del m.records["db.corp.example"]
        await m.expect("web", OTHER)


@with_glibc
async def test_a_new_name_does_not_pass_a_search_domain_that_times_out():
    async with machine({"db.corp.example": [V4], "*.apps.example": [OTHER]}, search="corp.example apps.example") as m:
        m.faults["corp.example"] = "timeout"
        await m.register(web=["db"])
        await m.expect("web", "db.")
        m.faults.clear()
        await m.expect("web", V4)


@with_glibc
async def test_entries_of_resolv_conf_that_glibc_skips_do_no_harm():
    extra = b"nameserver dns2.example\nnameserver 127.0.0.2,127.0.0.3\n# caf\xe9\nsearch .corp.example a..b\n"
    async with machine({"db.corp.example": [V4, V6]}, extra=extra) as m:
        await m.register(web=["db"])
        await m.expect("web", V4, V6)
        m.records["db.corp.example"] = [MOVED]
        await m.expect("web", MOVED)
        m.records.clear()
        await m.expect("web", "db.")


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize(("rdtype", "fault"), [("A", "SERVFAIL"), ("AAAA", "REFUSED"), ("AAAA", "timeout")])
@with_glibc
async def test_each_family_keeps_its_own_addresses(rdtype, fault):
    kept, moved = (V4, "fd00::6") if rdtype == "A" else (V6, MOVED)
    async with machine({**CHAIN, "pg.cloud.example": [V4, V6]}, sources=DEBIAN) as m:
        await m.register(db=["db.corp.example."])
        await m.expect("db", V4, V6)
        m.faults[f"cloud.example {rdtype}"] = fault
        m.records["pg.cloud.example"] = [moved]
        await m.expect("db", *sorted((kept, moved)))
        m.faults.clear()
        await m.expect("db", moved)


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize(("sources", "host"), [(DEBIAN, "pg.cloud.example"), (DEBIAN, "db"), (RHEL, "db")])
@with_glibc
async def test_nodata_ends_an_address_unless_its_query_fails(sources, host):
    records = {**CHAIN, "pg.cloud.example": [V4]}
    async with machine(records, sources=sources, search="broken.example corp.example") as m:
        m.faults["broken.example"] = "SERVFAIL"
        await m.register(db=[host])
        await m.expect("db", V4)
        m.faults["cloud.example A"] = "SERVFAIL"
        await m.expect("db", V4)
        m.records["pg.cloud.example"] = []
        del m.faults["cloud.example A"]
        await m.expect("db", f"{host}.")


@with_glibc
async def test_the_second_name_server_can_confirm_nodata():
    async with machine({"db.example": [V4]}, sources=DEBIAN, first_server="127.0.0.2") as m:
        await m.register(db=["db.example."])
        await m.expect("db", V4)
        m.records["db.example"] = []
        await m.expect("db", "db.example.")


@pytest.mark.parametrize("faults", [{}, {"cloud.example": "SERVFAIL"}], ids=["target remains", "target fails"])
@with_glibc
async def test_the_addresses_follow_a_cname_that_changes_or_is_removed(faults):
    async with machine({**CHAIN, "pg.cloud.example": [V4, V6], "new.example": [MOVED]}) as m:
        await m.register(db=["db.corp.example"], vendor=["db.vendor.example"])
        await m.expect("db", V4, V6)
        await m.expect("vendor", V4, V6)
        m.faults.update(faults)
        m.records["db.corp.example"] = "new.example"
        del m.records["db.vendor.example"]
        await m.expect("db", MOVED)
        await m.expect("vendor", "db.vendor.example.")


@pytest.mark.parametrize(("sources", "host"), [(DEBIAN, "db.example"), (RHEL, "db.example."), ("files", "db.example")])
@with_glibc
async def test_a_name_that_leaves_the_hosts_file_ends_without_dns(sources, host):
    async with machine({}, sources=sources, hosts=f"{V4} db.service.consul db.example\n{V6} DB.example\n") as m:
        m.faults[""] = "SERVFAIL"
        await m.register(db=[host])
        await m.expect("db", V4, V6)
        write_hosts(f"{V6} db.example\n")
        await m.expect("db", V6)
        write_hosts(f"# {V6} db.example\n")
        await m.expect("db", "db.example.")


@with_glibc
async def test_the_hosts_file_overrides_both_families_of_dns():
    async with machine({"db.example": [V4, V6]}) as m:
        await m.register(db=["db.example"])
        await m.expect("db", V4, V6)
        write_hosts(f"{MOVED} db.example\n")
        await m.expect("db", MOVED)


@with_glibc
async def test_only_a_final_dot_turns_off_the_search_domains():
    records = {"db.vendor.example": [V4], "*.corp.example": [OTHER]}
    async with machine(records, search="corp.example", ndots=5) as m:
        await m.register(db=["db.vendor.example."], relative=["db.vendor.example"])
        await m.expect("db", V4)
        await m.expect("relative", OTHER)
        del m.records["db.vendor.example"]
        await m.expect("db", "db.vendor.example.")


@pytest.mark.parametrize("sources", [DEBIAN, RHEL])
@with_glibc
async def test_a_service_on_a_host_of_its_own_name_follows_that_host(sources):
    records = {"db.corp.example": [V4], "*.apps.example": [OTHER]}
    async with machine(records, sources=sources, search="service.consul a.example corp.example apps.example") as m:
        await m.register(db=["db"], web=["db"])
        await m.expect("db", V4)
        m.records["db.corp.example"] = [MOVED, V6]
        await m.expect("db", MOVED, V6)
        m.faults["corp.example"] = "SERVFAIL"
        await m.expect("web", MOVED, V6)
        m.faults.clear()
        m.records.clear()
        await m.expect("db", "db.")
        m.records["db.corp.example"] = [V4]
        await m.expect("db", V4)


@pytest.mark.parametrize(
    ("hosts", "records", "others"),
    [
        ({"db": ["pg"], "pg": ["db"]}, {"pg.corp.example": [V4], "db.corp.example": [OTHER]}, []),
        ({"db": ["pg"], "pg": ["db.service.consul"]}, {"pg.corp.example": [V4]}, []),
        ({"db": ["db", "10.1.0.1"]}, {"db.corp.example": [V4]}, ["10.1.0.1"]),
        ({"db": ["pg"]}, {"pg.corp.example": [V4], "pg.a.example": "db.service.consul"}, []),
    ],
    ids=["two hosts", "a name within the zone", "beside an address", "a CNAME"],
)
@with_glibc
async def test_any_loop_leads_to_the_next_search_domain(hosts, records, others):
    async with machine(records, search="service.consul a.example corp.example") as m:
        await m.register(**hosts)
        await m.expect("db", V4, *others)
        m.records[f"{hosts['db'][0]}.corp.example"] = [MOVED]
        await m.expect("db", MOVED, *others)


@with_glibc
async def test_a_loop_is_found_although_our_own_zone_has_failed_for_one_of_its_names():
    """That is the response to the first lookups, while the addresses in the loop are still unknown."""
    records = {"pg.corp.example": [V4], "db.corp.example": [OTHER]}
    async with machine(records, search="service.consul corp.example") as m:
        m.faults["db.service.consul"] = "SERVFAIL"
        await m.register(db=["pg"], pg=["db"])
        await m.expect("db", V4)


@pytest.mark.parametrize("host", ["db", "alias.corp.example"])
@with_glibc
async def test_a_result_within_the_zone_is_followed_without_the_resolver(host):
    records = {"db.corp.example": [OTHER], "alias.corp.example": "db.service.consul", "pg.example": [V6]}
    async with machine(records, search="service.consul corp.example") as m:
        await m.register(web=[host], db=[V4, "pg.example."])
        await m.expect("web", V4, V6)
        m.faults[""] = "SERVFAIL"
        await m.register(db=[MOVED])
        await m.expect("web", MOVED, V6)
        m.faults.clear()
        m.records["alias.corp.example"] = [OTHER]
        m.faults["db.service.consul"] = "NXDOMAIN"
        await m.expect("web", OTHER)


@pytest.mark.parametrize("search", ["service.consul corp.example", "a.example corp.example"])
@with_glibc
async def test_our_own_response_does_not_keep_the_target_of_a_removed_cname(search):
    async with machine({**CHAIN, "pg.cloud.example": [V4], "db.a.example": "db.service.consul"}, search=search) as m:
        await m.register(db=["db"])
        await m.expect("db", V4)
        del m.records["db.corp.example"]
        await m.expect("db", "db.")
