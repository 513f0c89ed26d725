"""Every background feature of both clients goes through the same events, on real nodes.

An event is a generator that checks one feature, and yields what has to happen to the cluster. All features go through
an event together, each with a client of its own, so that they share the cluster and the waiting.
"""

import logging
import os
import shutil
import threading
import traceback
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import orjson
import pytest

from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient, ClientClosed, Instance, Keys, RetryPolicy
from artemis.client.discovery import service_cache
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.client_features import FEATURES, LOOP_THREAD, Application, Gate

pytestmark = pytest.mark.cluster

FLAVORS = ("sync", "async")
FOREGROUND = {
    "from_env",
    "local_instance",
    *("lookup", "services", "members", "pull_out", "bring_back", "history", "why", "request", "close", "keys"),
    *("keys.get", "keys.list", "keys.put", "keys.delete", "keys.delete_prefix", "keys.transaction"),
    *("keys.history", "keys.undo", "keys.restore", "keys.purge"),
}
"""The public methods that leave nothing running."""


class Stage(logging.Handler):
    """A cluster, what can happen to it, and the warnings of its clients."""

    def __init__(self, cluster):
        super().__init__(logging.WARNING)
        self.cluster = cluster
        self.urls = [address.url for address in cluster.addresses.values()]
        self.gate = Gate()
        self.warnings = []
        self.fork_lock = threading.Lock()

    def emit(self, record):
        self.warnings.append(record)

    def warnings_of(self, feature):
        subject = feature.name if feature.subject is None else feature.subject
        own = [each for each in self.warnings if (each.threadName == LOOP_THREAD) == feature.app.is_async]
        return [each.getMessage() for each in own if subject in each.getMessage()]

    def new_token(self, token_id):
        return orjson.loads(self.cluster.manage("/api/tokens/create", {"id": token_id, "right": "admin"}))["token"]

    def revoke_token(self):
        self.cluster.manage("/api/tokens/delete", {"id": "first"})

    def replace_token(self):
        self.gate.token = self.new_token("second")

    def kill_first(self):
        self.cluster.kill("n1")

    def kill_all(self):
        self.cluster.kill(*self.cluster.ids)

    def heal(self):
        self.cluster.heal()

    def save(self):
        options = [f"--server={self.urls[0]}", f"--token-file={self.cluster.data_dir('n1') / 'admin-token'}"]
        assert tools.main(["snapshot", "save", str(self.cluster.directory / "backup"), *options]) == 0

    def wipe(self):
        """The clients are held back from here on, so that no request of theirs fails."""
        self.gate.is_open = False
        self.kill_all()
        for node in self.cluster.ids:
            shutil.rmtree(self.cluster.data_dir(node))

    def restore(self):
        self.wipe()
        for node in self.cluster.ids:
            settings = self.cluster.command_of(node)[1:]
            assert tools.main(["snapshot", "restore", str(self.cluster.directory / "backup"), *settings]) == 0
        self.heal()

    def rebuild(self):
        self.former_revision = self.operator.services().revision
        self.wipe()
        self.heal()

    def pass_former_revision(self):
        while self.operator.keys.put("other", "") <= self.former_revision + 50:
            pass

    def open_gate(self):
        self.gate.is_open = True


def fork(feature, stage):
    # One at a time. A fork holds the GIL, and on a busy machine sixteen in a row delay renewals for longer than a TTL.
    with stage.fork_lock:
        run_child(feature)
    feature.assert_works()
    yield None


def run_child(feature):
    """The child is idle while the registry changes, and then uses what it has inherited."""
    changed, tell = os.pipe()
    child = os.fork()
    if child == 0:
        code = 1
        try:
            os.read(changed, 1)
            if feature.app.is_async:
                with pytest.raises(ClientClosed, match="parent process"):
                    feature.client.watch()
            else:
                feature.check_in_child()
            code = 0
        except BaseException:  # noqa: BLE001 - nothing may leave a forked child but its exit code
            os.write(2, traceback.format_exc().encode())
        finally:
            os._exit(code)
    try:
        feature.change()
    finally:
        os.write(tell, b"x")
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        os.close(changed)
        os.close(tell)
    assert code == 0, "the child has printed its traceback"


def lost_member(feature, stage):
    """The clients were given only the member that is killed."""

    def knows_the_members():
        feature.assert_works()
        return len(feature.client._parts.factory.nodes.nodes) >= len(stage.urls)

    until(knows_the_members)  # on a busy machine, the first request for them can time out
    yield stage.kill_first
    feature.assert_works()
    feature.assert_works()


def short_wait_limit(feature, stage):
    feature.assert_works()
    feature.assert_works()
    assert [each for each in stage.warnings_of(feature) if "wait" in each] == []
    yield None


def outage(feature, stage):
    yield stage.kill_all
    until(feature.knows_of_failure)
    until(lambda: any("does not respond" in each.getMessage() for each in stage.warnings))
    yield stage.heal
    feature.recover()
    feature.assert_works()


def refused_token(feature, stage):
    yield stage.revoke_token
    until(feature.knows_of_failure)
    until(lambda: any("token" in each for each in stage.warnings_of(feature)), "a warning names the cause")
    yield stage.replace_token
    feature.recover()
    feature.assert_works()


def restore(feature, stage):
    yield stage.save
    feature.assert_works()  # the restore undoes this change
    yield stage.restore
    yield stage.open_gate
    feature.recover()
    feature.assert_works()


def rebuild(feature, stage):
    yield stage.rebuild
    feature.change()  # at a revision that the feature has passed
    yield stage.pass_former_revision
    yield stage.open_gate
    feature.recover()
    feature.assert_works()


def close(feature, stage):
    feature.app.call(feature.client.close())
    feature.check_closed()
    runtime = feature.client._parts.runtime
    until(lambda: not runtime._tasks, "no background task is left")
    yield None


ARGUMENTS = {refused_token: ["--access=enforce"], short_wait_limit: ["--watch-wait-ms-max=500"]}
QUICK = (fork,)
EVENTS = (*QUICK, close, lost_member, short_wait_limit, outage, refused_token, restore, rebuild)


def play(event, feature, stage):
    feature.start()
    yield None
    yield from event(feature, stage)


def run_together(plays):
    """Advance all generators in step, and make what they yield happen once. Return the error of each that failed."""
    errors = {}
    with ThreadPoolExecutor(len(plays)) as pool:
        while plays:
            steps = {key: pool.submit(next, each, "end") for key, each in plays.items()}
            errors |= {key: step.exception() for key, step in steps.items() if step.exception()}
            yielded = {key: step.result() for key, step in steps.items() if key not in errors}
            plays = {key: plays[key] for key, action in yielded.items() if action != "end"}
            for action in {yielded[key] for key in plays} - {None}:
                action()
    return errors


@pytest.fixture(
    scope="module",
    params=[pytest.param(each, id=each.__name__, marks=() if each in QUICK else pytest.mark.slow) for each in EVENTS],
)
def errors(request, tmp_path_factory):
    event = request.param
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(service_cache, "REBUILD_GRACE_S", 1.0)
        stack.enter_context(warnings.catch_warnings())
        warnings.filterwarnings("ignore", ".*multi-threaded, use of fork", DeprecationWarning)
        size = 1 if event in (fork, close, short_wait_limit) else 3
        cluster = Cluster(tmp_path_factory.mktemp("cluster"), size=size, arguments=ARGUMENTS.get(event, ()))
        stage = Stage(stack.enter_context(checked(cluster)))
        logging.getLogger("artemis.client").addHandler(stage)
        stack.callback(logging.getLogger("artemis.client").removeHandler, stage)
        token = None
        if event is refused_token:
            token = stage.new_token("operator")
            stage.gate.token = stage.new_token("first")
        if event is lost_member:  # so that no election follows, which could cost a lock on a busy machine
            cluster.manage("/api/members/change", {"id": "n2", "change": "lead"})
        policy = RetryPolicy(budget_s=30, attempts_max=100)
        stage.operator = stack.enter_context(ArtemisClient(stage.urls, token=token, policy=policy))
        until(lambda: len(stage.operator.members()) == size)
        plays = {}
        for feature_type in FEATURES:
            for flavor in FLAVORS:
                app = Application(flavor, stage.urls[:1] if event is lost_member else stage.urls, stage.gate)
                stack.callback(app.close)
                plays[feature_type, flavor] = play(event, feature_type(app, stage.operator), stage)
        stack.callback(stage.open_gate)
        errors = run_together(plays)
        for error in errors.values():
            error.add_note("\n".join(["Warnings of all clients:", *(each.getMessage() for each in stage.warnings)]))
        return errors


@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize("feature", FEATURES)
def test_every_feature_goes_through_every_event(errors, feature, flavor):
    if (error := errors.get((feature, flavor))) is not None:
        raise error


def test_every_public_method_is_a_feature_or_leaves_nothing_running():
    methods = {name for name in dir(ArtemisClient) if not name.startswith("_")}
    methods |= {f"keys.{name}" for name in dir(Keys) if not name.startswith("_")}
    assert methods - FOREGROUND == {name for feature in FEATURES for name in feature.methods}


@pytest.mark.slow
def test_a_campaign_that_begins_before_its_instance_is_registered_is_elected(tmp_path):
    """On a node with a region, which the instance does not name."""
    is_queued = threading.Event()

    class RegistrationLast(httpx.Auth):
        def auth_flow(self, request):
            if request.url.path.endswith("register.json"):
                is_queued.wait(60)
            yield request
            if request.url.path.endswith("/acquire"):
                is_queued.set()

    with checked(Cluster(tmp_path, size=1)) as cluster:
        with ArtemisClient([cluster.addresses["n1"].url], auth=RegistrationLast()) as client:
            instance = Instance(service_id="orders", instance_id="1", url="http://10.0.0.7/")
            campaign = client.campaign(client.register(instance, wait=False))
            until(lambda: campaign.is_primary)
