"""Every feature of the client that works in the background, behind one interface and for both clients."""

import asyncio
import inspect
import itertools
import threading
import uuid
from contextlib import suppress

import httpx
import pytest

from artemis.client import (
    ArtemisClient,
    ArtemisError,
    AsyncArtemisClient,
    ClientClosed,
    Instance,
    KeyChanges,
    KeyState,
    WatchChanges,
    WatchInterrupted,
    WatchState,
)
from jepsen_lite.waiting import until

TTL_MS = 6_000
LOOP_THREAD = "application-loop"
_numbers = itertools.count()


class Gate(httpx.Auth):
    """Adds a token that a test can replace, and holds requests back while it is closed, as a slow network would."""

    def __init__(self):
        self.token = None
        self.is_open = True

    def sync_auth_flow(self, request):
        until(lambda: self.is_open)
        yield self._authorized(request)

    async def async_auth_flow(self, request):
        while not self.is_open:  # noqa: ASYNC110 - the test is in another thread
            await asyncio.sleep(0.01)
        yield self._authorized(request)

    def _authorized(self, request):
        if self.token:
            request.headers["authorization"] = f"Bearer {self.token}"
        return request


class Application:
    """A client whose methods can be called from any thread. The asyncio client runs in a thread of its own."""

    def __init__(self, flavor, urls, gate):
        self.is_async = flavor == "async"
        self.client = (AsyncArtemisClient if self.is_async else ArtemisClient)(urls, auth=gate)
        if self.is_async:
            self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(target=self._loop.run_forever, name=LOOP_THREAD, daemon=True)
            self._thread.start()

    def call(self, result):
        return asyncio.run_coroutine_threadsafe(result, self._loop).result() if inspect.iscoroutine(result) else result

    def next(self, events):
        """The next event of a watch, or None at its end."""

        async def next_event():
            return await anext(events, None)

        return self.call(next_event()) if self.is_async else next(events, None)

    def close(self):
        self.call(self.client.close())
        if self.is_async:
            self.call(self._loop.shutdown_asyncgens())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


class Feature:
    """``operator`` is another client, through which the test changes and observes the registry."""

    methods = ()
    """The public methods that start this feature."""
    subject = None
    """The text that identifies this feature in logged warnings. None means ``name``."""

    def __init__(self, app, operator):
        self.app = app
        self.client = app.client
        self.operator = operator
        self.name = f"{type(self).__name__.lower()}-{next(_numbers)}"

    def start(self):
        """Start the feature, and return once it is established."""
        raise NotImplementedError

    def change(self):
        """Change what the feature follows, if anything."""

    def is_current(self):
        """Whether the application's knowledge agrees with the registry."""
        raise NotImplementedError

    def knows_of_failure(self):
        """Whether the application can see that the feature does not work."""
        raise NotImplementedError

    def recover(self):
        """Do what the application has to do after the feature has failed for good."""

    def progress(self):
        """A number that grows while the feature works in the background."""
        raise NotImplementedError

    def check_in_child(self):
        """Assert what the first use in a forked child gives."""
        raise NotImplementedError

    def check_closed(self):
        """Assert what is left after the client was closed."""
        raise NotImplementedError

    def assert_works(self):
        def is_current():
            with suppress(ArtemisError):  # the operator may not reach the cluster yet
                return self.is_current()

        until(is_current, "it agrees with the registry")
        before = self.progress()
        self.change()
        until(lambda: self.progress() > before and is_current(), "it makes progress")
        assert not self.knows_of_failure()

    def instance(self, instance_id="own"):
        return Instance(service_id=self.name, instance_id=instance_id, url="http://10.0.0.7:8080/")

    def listed(self):
        return {each.instance_id for each in self.operator.lookup(self.name).instances}

    def stored_keys(self):
        return {entry.key.removeprefix(f"{self.name}/") for entry in self.operator.keys.list(f"{self.name}/")}

    def add_instance(self):
        self.operator.register(self.instance(uuid.uuid4().hex), permanent=True)

    def add_key(self):
        self.operator.keys.put(f"{self.name}/{uuid.uuid4().hex}", "value")


class Registration(Feature):
    methods = ("register", "register_all")

    def start(self):
        self.registration = self.app.call(self.client.register(self.instance(), TTL_MS))

    def is_current(self):
        return self.registration.state == "active" and self.listed() == {"own"}

    def knows_of_failure(self):
        return self.registration.state == "lost"

    def progress(self):
        return self.registration.last_renewed

    def check_in_child(self):
        self.registration.unregister()
        self.client.close()

    def check_closed(self):
        assert (self.registration.state, self.listed()) == ("closed", set())


class FollowedService(Feature):
    methods = ("follow",)
    subject = "followed services"
    change = Feature.add_instance

    def start(self):
        self.change()
        self.view = self.app.call(self.client.follow(self.name))

    def is_current(self):
        return {each.instance_id for each in self.view.instances} == self.listed() and not self.view.stale

    def knows_of_failure(self):
        return self.view.stale and self.view.pick() is not None

    def progress(self):
        return len(self.view.instances)

    def check_in_child(self):
        assert self.is_current()
        self.assert_works()

    def check_closed(self):
        with pytest.raises(ClientClosed):
            self.view.pick()
        assert self.view.stale


class FollowedKeys(Feature):
    methods = ("keys.follow",)
    change = Feature.add_key

    def start(self):
        self.change()
        self.view = self.app.call(self.client.keys.follow(f"{self.name}/"))

    def is_current(self):
        return set(self.view) == self.stored_keys() and not self.view.stale

    def knows_of_failure(self):
        return self.view.stale and len(self.view) > 0

    def progress(self):
        return len(self.view)

    def check_in_child(self):
        assert self.is_current()
        self.assert_works()

    def check_closed(self):
        assert (set(self.view), self.view.stale) == (self.stored_keys(), True)


class Watch(Feature):
    """A watch whose events a thread applies to a local copy. Errors go to the application and are not logged."""

    methods = ("watch",)
    subject = ""
    change = Feature.add_instance
    expected = Feature.listed

    def open(self):
        return self.client.watch(self.name)

    def apply(self, event):
        if isinstance(event, WatchState):
            self.copy = {each.instance_id for service in event.services for each in service.instances}
        elif isinstance(event, WatchChanges):
            self.copy = self.copy | {change.instance.instance_id for change in event.changes}

    def start(self):
        self.change()
        self.copy = None
        self.error = None
        self.events = self.open()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()
        until(lambda: self.copy is not None)

    def run(self):
        try:
            while (event := self.app.next(self.events)) is not None:
                self.error = event.error if isinstance(event, WatchInterrupted) else None
                self.apply(event)
        except ArtemisError as exc:
            self.error = exc

    def is_current(self):
        return self.copy == self.expected() and self.error is None

    def knows_of_failure(self):
        return self.error is not None

    def recover(self):
        if not self.thread.is_alive():
            self.start()

    def progress(self):
        return len(self.copy)

    def check_in_child(self):
        # The parent's iterator is running in a thread that the child lacks.
        self.start()
        self.assert_works()

    def check_closed(self):
        until(lambda: not self.thread.is_alive())
        assert self.error is None


class KeyWatch(Watch):
    methods = ("keys.watch",)
    change = Feature.add_key
    expected = Feature.stored_keys

    def open(self):
        return self.client.keys.watch(f"{self.name}/")

    def apply(self, event):
        if isinstance(event, KeyState):
            self.copy = {entry.key.rpartition("/")[2] for entry in event.entries}
        elif isinstance(event, KeyChanges):
            self.copy = self.copy | {change.key.rpartition("/")[2] for change in event.changes}


class Lock(Feature):
    methods = ("lock",)

    def start(self):
        self.lock = self.client.lock(self.name, ttl_ms=TTL_MS)
        assert self.app.call(self.lock.acquire())

    def holders(self):
        locks = self.operator.request("/api/locks", {"name": self.lock.name}).content["locks"]
        return [holder["token"] for lock in locks for holder in lock["holders"]]

    def is_current(self):
        return self.lock.held and self.holders() == [self.lock.token]

    def knows_of_failure(self):
        return not self.lock.held and self.lock.lost_reason

    def recover(self):
        until(self.knows_of_failure)
        self.app.call(self.lock.release())
        self.start()

    def progress(self):
        return self.lock.deadline

    def check_in_child(self):
        assert (self.lock.held, self.lock.lost_reason) == (False, "it belongs to the parent process")
        self.lock.release()
        with self.client.lock(f"{self.name}-child") as own:
            assert own.held
        self.client.close()

    def check_closed(self):
        assert not self.lock.held
        self.app.call(self.lock.release())  # closing the client keeps the lock, since another thread may be using it
        assert self.holders() == []


class Campaign(Lock):
    methods = ("campaign",)

    @property
    def lock(self):
        return self.campaign.lock

    def start(self):
        registration = self.app.call(self.client.register(self.instance(), TTL_MS))
        self.campaign = self.app.call(self.client.campaign(registration, ttl_ms=TTL_MS))
        until(lambda: self.campaign.is_primary)
        self.first_token = self.campaign.token

    def knows_of_failure(self):
        return not self.campaign.is_primary

    def recover(self):
        until(lambda: self.campaign.token not in (None, self.first_token), "it is elected again by itself")

    def check_in_child(self):
        assert not self.campaign.is_primary
        self.campaign.resign()
        self.client.close()


class Session(Feature):
    methods = ("session",)

    def start(self):
        self.session = self.app.call(self.client.session(self.name, ttl_ms=TTL_MS))
        self.subject = self.session.id
        self.app.call(self.client.keys.put(f"{self.name}/own", "value", session=self.session))

    def is_current(self):
        entry = self.operator.keys.get(f"{self.name}/own")
        return self.session.alive and entry is not None and entry.session == self.session.id

    def knows_of_failure(self):
        return not self.session.alive

    def recover(self):
        until(self.knows_of_failure)
        self.app.call(self.session.close())
        until(lambda: not self.stored_keys(), "the key of the lost session is deleted")
        self.start()

    def progress(self):
        return self.session._keeper.deadline

    def check_in_child(self):
        assert not self.session.alive
        self.session.close()
        self.client.close()

    def check_closed(self):
        assert (self.session.alive, self.stored_keys()) == (False, set())


FEATURES = (Registration, FollowedService, FollowedKeys, Watch, KeyWatch, Lock, Campaign, Session)
