"""Applications keep their leases, locks and watches while their credentials change."""

import json
import re
import shlex
import threading
from codecs import BOM_UTF8
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import chain, count

import httpx
import pytest

from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient, Instance
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.access import bearer
from tests.support.command_line import Done
from tests.support.identity import Provider, jwk

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

TTL_MS = 12_000
SHORT_TTL_MS = 4_000
GRANTS = "--right register --read-service db* --locks jobs/ --read-keys config/"


@pytest.fixture(
    scope="module",
    params=[1, *(pytest.param(count, marks=pytest.mark.repetition) for count in (0, 2))],
    ids="{} workers".format,
)
def cluster(request, tmp_path_factory):
    arguments = ["--access=enforce", f"--readers={request.param}"]
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), arguments=arguments)) as cluster:
        secret = json.loads(cluster.manage("/api/tokens/create", {"id": "root", "right": "admin"}))["token"]
        (cluster.directory / "root").write_text(secret)
        cluster.credentials = bearer(secret)
        until(lambda: statuses(cluster, secret) == {200})
        yield cluster


@pytest.fixture
def artemis(cluster, capsys):
    def run(line, code=0):
        capsys.readouterr()
        common = [f"--server={','.join(urls(cluster))}", f"--token-file={cluster.directory / 'root'}", "--timeout=30s"]
        done = Done(tools.main([*common, *shlex.split(line)]), *capsys.readouterr())
        assert done.code == code, done
        return done

    return run


def urls(cluster):
    return [cluster.addresses[node].url for node in cluster.running()]


def statuses(cluster, secret):
    with httpx.Client(headers=bearer(secret.strip()), trust_env=False, verify=False, timeout=30) as http:
        return {http.get(f"{url}/api/services?consistency=stale").status_code for url in urls(cluster)}


def refusals(cluster):
    return [
        re.findall("^artemis_access_refused_total.*", cluster.text(node, "/metrics", 30), re.M) for node in cluster.ids
    ]


class Application:
    """Has a lease, a lock, a waiter for it, and watches of a service and of keys."""

    def __init__(self, stack, cluster, name, token):
        self.name, self.path, self.tokens = name, cluster.directory / f"{name}.token", []
        self.give(token)
        until(lambda: statuses(cluster, token) == {200})
        pool = stack.enter_context(ThreadPoolExecutor(1))
        self.client = stack.enter_context(ArtemisClient(urls(cluster), token_file=self.path))
        self.client.register(Instance(service_id=name, instance_id="1", url="http://127.0.0.1:1"), ttl_ms=TTL_MS)
        self.lock = self.client.lock(f"jobs/{name}", ttl_ms=TTL_MS)
        assert self.lock.acquire()
        self.waiter = pool.submit(self._wait_for_lock)
        self.database = self.client.follow("db")
        self.settings = self.client.keys.follow("config/")

    def _wait_for_lock(self):
        with self.client.lock(f"jobs/{self.name}", ttl_ms=TTL_MS) as lock:
            return lock.held

    def give(self, token):
        self.tokens.append(token.strip())
        self.path.with_suffix(".new").write_text(token)
        self.path.with_suffix(".new").replace(self.path)


def test_applications_lose_nothing(cluster, artemis):
    with ExitStack() as stack:
        provider = stack.enter_context(Provider())
        root = stack.enter_context(ArtemisClient(urls(cluster), token_file=cluster.directory / "root"))
        artemis(f"issuer add k8s --url {provider.url} --audience artemis")
        artemis(f"token create pod --issuer k8s --claim sub=pod --service pod* {GRANTS}")
        shop = Application(stack, cluster, "shop", artemis(f"token create shop --service shop* {GRANTS}").out)
        pod = Application(stack, cluster, "pod", provider.issue(20, padding="x" * 5_000))
        pod.give(provider.issue(600, padding="x" * 5_000))
        numbers = count(1)

        def claims():
            locks = root.request("/api/locks").content["locks"]
            return [(each["session"], each["token"]) for lock in locks for each in lock["holders"] + lock["waiters"]]

        until(lambda: len(claims()) == 4)
        first_claims = claims()

        def verify():
            number = next(numbers)
            root.register(Instance(service_id="db", instance_id=str(number), url="http://127.0.0.1:1"))
            root.keys.put(f"config/{number}", b"")
            until(lambda: all(len(each.database.instances) == len(each.settings) == number for each in (shop, pod)))
            assert (shop.lock.held, pod.lock.held, claims()) == (True, True, first_claims)

        for name in ("shop", "pod"):
            artemis(f"token update {name} --service {name}* --service cart*")
        verify()

        shop.give(artemis("token rotate shop --overlap 3s").out)
        until(lambda: statuses(cluster, shop.tokens[0]) == statuses(cluster, pod.tokens[0]) == {401})
        verify()

        # No heartbeat or renewal keeps trying its former credentials first.
        def is_refused_during_renewals():
            before = refusals(cluster)
            for each in (shop, pod):
                deadline = each.lock.deadline
                until(lambda each=each, deadline=deadline: each.lock.deadline > deadline)
            return refusals(cluster) != before

        until(lambda: not is_refused_during_renewals())

        # The provider withdraws its key at the moment at which it starts to use a new one.
        provider.publish("k2")
        pod.give(provider.issue(700, "k2"))
        pod.client.lookup("db")
        until(lambda: statuses(cluster, pod.tokens[1]) == {401})
        verify()

        # During the outage, a renewed JWT has a key that no member can fetch, and the leader dies.
        provider.is_down = True
        pod.give(provider.issue(800, "k3"))
        pod.client.lookup("db")
        cluster.kill(cluster.leader())
        cluster.heal()
        assert statuses(cluster, provider.issue(key="k2")) == {200}

        def reports_outage():
            found = statuses(cluster, pod.tokens[-1])
            assert found <= {401, 503}  # a member refuses the key once two of its fetches have failed
            return found == {401} and '"issuer-keys"' in cluster.text("n1", "/api/status/report", 30)

        until(reports_outage)

        # A lease that is not renewed shows that a whole TTL has passed since the last change.
        unrenewed = {"service_id": "clock", "instance_id": "1", "url": "http://127.0.0.1:1", "lease_ttl_ms": TTL_MS}
        place = {"region_id": "r", "zone_id": "z", "ip": "127.0.0.1", "port": 1, "status": "up"}
        cluster.manage("/api/registry/register", {"instances": [unrenewed | place]})
        assert root.lookup("clock").instances
        until(lambda: not root.lookup("clock").instances)
        verify()
        for each in (shop, pod):
            (event,) = root.request("/api/history", {"service": each.name}).content["events"]
            assert (event["event"], event["actor"]["token"]) == ("registered", each.name)
            each.lock.release()
            assert each.waiter.result(60)
    logs = "".join(path.read_text() for path in cluster.directory.glob("*.log"))
    assert not [token for token in shop.tokens + pod.tokens if token[-30:] in logs]


def test_a_watch_ends_with_its_jwt(cluster, artemis):
    with Provider() as provider:
        artemis(f"issuer add ci --url {provider.url} --audience artemis")
        artemis("token create job --issuer ci --claim sub=pod --right read")
        until(lambda: statuses(cluster, provider.issue()) == {200})
        revision = json.loads(artemis("kv list --json").out)["revision"]
        url = f"{urls(cluster)[0]}/api/watch?services=none&since={revision}&wait=30000"
        response = httpx.get(url, headers=bearer(provider.issue(1)), trust_env=False, timeout=20)
    assert (response.status_code, response.json()["message"]) == (401, "the JWT has expired")


def test_the_commands_say_what_they_did(artemis, tmp_path):
    team, keys = tmp_path / "team", tmp_path / "keys.json"
    team.write_text(artemis("token create team --right operate --service a* --write-keys team/ --days 30").out)
    assert "no longer has --service a." in artemis("token update team --service b* --exact-service pay --force").err
    assert "needs a unit" in artemis("token rotate team --overlap 24", 2).err
    assert "still expires" in artemis("token rotate team").err
    artemis("token update team --unset days --unset service")
    caller, _, row = artemis(f"whoami --token-file {team}").out.splitlines()
    assert caller.startswith("token team, until ")
    assert row.split()[:5] == ["team", "secret", "operate", "pay", "-"]
    assert artemis("token list --creators").out.split()[-3:] == ["root"] * 3
    assert "may now change all services" in artemis("token update team --unset exact-service").err
    assert "Did you mean team?" in artemis("token delete Team", 1).err

    for key in ("team/a", "other/a"):
        artemis(f"kv put {key} 1")
    listed = artemis(f"kv list --token-file {team}")
    assert ([line.split()[0] for line in listed.out.splitlines()], "team/" in listed.err) == (["KEY", "team/a"], True)

    add = f"issuer add fixed --url urn:fixed --audience artemis --jwks-file {keys}"
    assert "No such file" in artemis(add, 2).err
    keys.write_text("-----BEGIN PUBLIC KEY-----")
    assert "is not a JSON Web Key Set" in artemis(add, 2).err
    keys.write_bytes(BOM_UTF8 + json.dumps({"keys": [jwk("k1")]}, indent=1).replace("\n", "\r\n").encode())
    artemis(add)
    assert "not a list or a pattern" in artemis("token create tags --issuer fixed --claim ref=v* --right read", 2).err
    artemis("token create tags --issuer fixed --claim ref=v* --right read --force")
    assert "urn:fixed" in artemis("issuer list").out
    assert artemis("issuer remove fixed").err.splitlines()[0].endswith(": tags")
    assert "cannot be reached" in artemis("issuer add wrong --url http://127.0.0.1:1 --audience a", 2).err


def test_status_names_outdated_credentials_whichever_process_gets_them(cluster, artemis):
    with Provider() as provider, ExitStack() as stack:
        artemis(f"issuer add pods --url {provider.url} --audience artemis")
        former = artemis("token create batch --right read").out.strip()
        updated = Application(stack, cluster, "cron", artemis(f"token create cron --service cron* {GRANTS}").out)
        updated.give(artemis("token rotate cron --overlap 8s").out)
        artemis("token rotate batch --overlap 4s")
        expired = provider.issue(-1, sub="stuck-pod")

        def is_reported():
            for token in former, expired:
                statuses(cluster, token)
            printed = artemis("status").out
            return "such as stuck-pod" in printed and "a former secret of token batch" in printed

        until(is_reported)
        assert "token cron" not in artemis("status").out, "its file has had the new secret all along"
        assert updated.lock.held


def test_short_leases_outlast_an_issuer_that_withdraws_a_key_and_hangs(cluster, artemis):
    with ExitStack() as stack:
        provider, may_respond = stack.enter_context(Provider()), threading.Event()
        stack.callback(may_respond.set)
        artemis(f"issuer add hanging --url {provider.url} --audience artemis")
        artemis(f"token create job --issuer hanging --claim sub=pod --service job* {GRANTS} --force")
        path, withdrawn = cluster.directory / "job.token", provider.issue(600)
        path.write_text(withdrawn)
        until(lambda: statuses(cluster, withdrawn) == {200})
        root = stack.enter_context(ArtemisClient(urls(cluster), token_file=cluster.directory / "root"))
        client = stack.enter_context(ArtemisClient(urls(cluster), token_file=path))
        client.register(Instance(service_id="job", instance_id="1", url="http://127.0.0.1:1"), ttl_ms=SHORT_TTL_MS)
        lock = client.lock("jobs/short", ttl_ms=SHORT_TTL_MS)
        assert lock.acquire()

        # The provider responds once, with only its new key.
        hanging = iter(lambda: may_respond.wait(120) and 503, None)
        provider.documents["/keys"] = chain([{"keys": [jwk("k2")]}], hanging)
        path.with_suffix(".new").write_text(provider.issue(700, "k2"))
        path.with_suffix(".new").replace(path)
        until(lambda: statuses(cluster, path.read_text()) == {200})

        for _ in range(6):
            deadline = lock.deadline
            until(lambda deadline=deadline: not lock.held or lock.deadline > deadline)
            assert lock.held
        assert [each["event"] for each in root.request("/api/history", {"service": "job"}).content["events"]] == [
            "registered"
        ]
        lock.release()
