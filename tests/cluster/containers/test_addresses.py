"""``artemis run`` in a container registers an address that works, or says why it does not."""

import re
import signal
import time

import dns.message
import dns.query
import httpx
import pytest

from jepsen_lite.waiting import until
from tests.cluster.containers.sites import GUIDE, REGISTRY
from tests.support.containers import MACHINE, MACHINE_IPV6

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

IPV6 = f"http://[{MACHINE_IPV6}]:8080"
SAME_NETWORK, PUBLISHED, PUBLISHED_ON_LOOPBACK, ON_THE_MACHINE = re.findall(
    r"(?m)\| `(--.*)` \|$", GUIDE.read_text("utf-8")
)


def repetition(*values):
    return pytest.param(*values, marks=pytest.mark.repetition)


def final_messages(container):
    """Stop the container, and return what the wrapper has printed, apart from the progress of an election."""
    container.send(signal.SIGINT)  # which skips the drain
    container.wait(60)
    return re.findall(r"(?m)^(?:warning|artemis): (?!waiting to become|elected)(.*)", container.log)


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize(
    ("arguments", "servers", "remedy"),
    [
        ("--port 8000 -- gunicorn web:app", REGISTRY, "listen on 0.0.0.0:8000"),
        ("--port 8000 --primary -- ./server ::1", REGISTRY, "listen on 0.0.0.0:8000"),
        ("--port 8000 -- ./server 0.0.0.0", IPV6, "listen on [::]:8000"),
        ("--port 8000 --ip {ip} -- ./server 127.0.0.1", REGISTRY, "listen on 0.0.0.0:8000"),
        ("--url http://{ip}:8000/ -- ./server 127.0.0.1", REGISTRY, "listen on 0.0.0.0:8000"),
        repetition("--port 8000 -- ./server ::", REGISTRY, "listen on 0.0.0.0:8000"),
        repetition("--port 8000 -- ./server :: 127.0.0.1", REGISTRY, "listen on 0.0.0.0:8000"),
        repetition("--port 8000 -- ./server dual=::ffff:127.0.0.1", REGISTRY, "listen on 0.0.0.0:8000"),
        repetition("--port 8000 -- ./server ::1", IPV6, "listen on [::]:8000"),
    ],
)
def test_an_own_address_that_refuses_is_not_listed(site, arguments, servers, remedy):
    ip = site.network.new_address()
    container = site.run(f"artemis run orders {arguments.format(ip=ip)}", servers=servers, at=ip)
    until(lambda: "is not listed, because" in container.log)
    assert site.listed() == []
    (message,) = final_messages(container)
    assert remedy in message
    assert "--listen-port 8000" in message


def test_an_own_address_is_listed_once_a_proxy_accepts_there(site):
    ip = site.network.new_address()
    container = site.run("artemis run orders --port 8000 -- ./server 127.0.0.1", at=ip)
    until(lambda: "is not listed, because" in container.log)
    site.serve(f"./proxy {ip} 8000 127.0.0.1", at=ip)
    assert site.network.request(site.until_listed()).status_code == 200


@pytest.mark.parametrize(
    ("host", "remedy"), [("", "port 18000 is published."), ("127.0.0.1", "and make the program listen on 0.0.0.0")]
)
def test_with_listen_port_a_detected_address_that_refuses_is_listed_with_one_warning(site, host, remedy):
    container = site.run(f"artemis run orders --port 18000 --listen-port 8000 -- ./server {host}")
    url = site.until_listed()
    with pytest.raises(httpx.ConnectError):
        site.network.request(url)
    (message,) = final_messages(container)
    assert f"is registered at {url.split('/')[2]}, which refuses connections" in message
    assert remedy in message


@pytest.mark.parametrize(
    ("hosts", "servers"),
    [
        ("0.0.0.0", REGISTRY),
        ("dual=::", REGISTRY),
        ("::", IPV6),
        ("dual=::ffff:{ip} 127.0.0.1", REGISTRY),
        repetition("{ip}", REGISTRY),
        repetition("dual=::", IPV6),
    ],
)
def test_a_reachable_program_gets_no_message_and_only_one_probe(site, hosts, servers):
    ip = site.network.new_address()
    container = site.run(f"artemis run orders {SAME_NETWORK} -- ./server {hosts.format(ip=ip)}", servers=servers, at=ip)
    assert site.network.request(site.until_listed()).text == "2"
    assert final_messages(container) == []


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("option", ["--ip {ip} --listen-port 8000", f"--ip {MACHINE}", f"--url http://{MACHINE}:8000/"])
def test_a_given_address_of_a_proxy_or_another_machine_is_not_questioned(site, option):
    ip = site.network.new_address()
    container = site.run(f"artemis run orders --port 8000 {option.format(ip=ip)} -- ./server 127.0.0.1", at=ip)
    site.until_listed()
    assert final_messages(container) == []


def test_a_program_on_loopback_behind_a_sidecar_gets_no_message(site):
    sidecar = site.serve("./proxy 0.0.0.0 18000 127.0.0.1")
    container = site.run("artemis run orders --port 18000 --listen-port 8000 -- ./server 127.0.0.1", at=sidecar.ip)
    site.network.request(site.until_listed())
    assert final_messages(container) == []


def test_the_warning_explains_a_check_that_never_passes(site):
    container = site.run("artemis run orders --port 8000 --listen-port 8000 --check tcp -- ./server 127.0.0.1")
    until(site.checks)
    assert site.listed() == []
    (message,) = final_messages(container)
    assert "refuses connections" in message


@pytest.mark.parametrize("redirection", ["2>/dev/full", repetition("2>&-")])
def test_a_message_that_cannot_be_written_does_not_stop_the_program(site, redirection):
    site.run(f"sh -c 'exec artemis run orders --port 8000 --listen-port 8000 -- ./server 127.0.0.1 {redirection}'")
    site.until_listed()


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("options", [SAME_NETWORK, f"{PUBLISHED} --primary"])
def test_a_closed_port_is_reported_once_and_listed_when_it_opens(site, options):
    site.serve("./server", at=MACHINE)  # the machine's port 8000 is not the container's
    (site.directory / "hold").touch()
    container = site.run(f"./impatient run orders {options} -- ./server")
    until(lambda: "still waiting" in container.log)
    assert site.listed() == []
    (site.directory / "hold").unlink()
    site.until_listed()
    (message,) = final_messages(container)
    assert message.endswith("on port 8000")


@pytest.mark.repetition
def test_a_wrong_port_is_reported_after_30_seconds_but_no_slow_start_or_standby(site):
    options = ("--port 8000", "--port 8000 --primary", "--port 8000 --primary", "--url http://orders.example/")
    working = [site.run(f"artemis run orders {each} -- sh -c 'sleep 5; exec ./server'") for each in options]
    until(lambda: len(site.listed()), equals=3)
    started = time.monotonic()
    wrong = site.run("artemis run orders --port 8001 -- ./server")
    until(lambda: "still waiting" in wrong.log)
    assert time.monotonic() - started >= 30
    assert final_messages(wrong) == [
        f"{site.service} is not listed after 30 s; still waiting for the program to accept connections on port 8001"
    ]
    assert [final_messages(each) for each in working] == [[]] * 4


@pytest.mark.parametrize(
    ("options", "ip"),
    [
        (f"{PUBLISHED} --check http --check tcp --check-interval 1s", MACHINE),
        (f"{PUBLISHED_ON_LOOPBACK} --primary", "127.0.0.1"),
        (f"--url http://{MACHINE}:18000/ --listen-port 8000", MACHINE),
        repetition(f"{PUBLISHED} --primary --check http=/health --check-interval 1s", MACHINE),
    ],
)
def test_every_view_and_check_has_the_published_port(site, options, ip):
    own_ip = site.network.new_address()
    site.serve(f"./proxy {ip} 18000 {own_ip}", at=MACHINE)
    container = site.run(f"artemis run orders {options} -- ./server {own_ip}", at=own_ip)
    assert site.until_listed() == f"http://{ip}:18000/"
    site.network.request(f"http://{ip}:18000/")

    (native,) = site.instances()
    assert (native["ip"], native["port"]) == (ip, 18000)
    (consul,) = site.get(f"/v1/health/service/{site.service}")
    assert (consul["Service"]["Address"], consul["Service"]["Port"]) == (ip, 18000)
    (eureka,) = site.get(f"/eureka/apps/{site.service}")["application"]["instance"]
    assert (eureka["ipAddr"], eureka["port"]["$"]) == (ip, 18000)
    (prometheus,) = site.get(f"/api/discovery/prometheus?services={site.service}")
    assert prometheus["targets"] == [f"{ip}:18000"]
    query = dns.message.make_query(f"{site.service}.service.artemis", "SRV")
    (records,) = until(lambda: site.network.call(lambda: dns.query.udp(query, MACHINE, 30, 8600)).answer)
    assert [record.port for record in records] == [18000]
    assert all(f"{ip}:18000" in check["target"] for check in site.checks())
    assert final_messages(container) == []


def test_a_check_can_name_the_container_instead_of_the_published_port(site):
    (check,) = re.findall(r"`(--check http=.*?)`", GUIDE.read_text("utf-8"))
    site.run(f"artemis run orders {PUBLISHED_ON_LOOPBACK} {check} --check-interval 1s -- ./server", name="orders-1")
    assert site.until_listed() == "http://127.0.0.1:18000/"


def test_without_listen_port_the_port_and_the_url_may_differ(site):
    container = site.run(f"artemis run orders --port 8000 --url http://{MACHINE}:18000/ -- ./server")
    assert site.until_listed() == f"http://{MACHINE}:18000/"
    assert site.instances()[0]["port"] == 8000
    assert final_messages(container) == []


def test_a_container_reaches_an_instance_on_the_machine(site):
    site.run(f"artemis run orders {ON_THE_MACHINE} -- ./server", servers="localhost:8080", at=MACHINE)
    site.network.request(site.until_listed(), at=site.network.new_address())
