"""Situations of the writes of keys and their versions."""

from base64 import b64encode

from artemis.client import Delete, Put
from artemis.keys.versions import KeyVersionSettings, SetKeyVersions
from tests.support.entrances import Form, Post, Row

LARGE = "x" * 4_000
FIRST, SECOND, THIRD = 2, 3, 4
"""The revisions of the writes in ``three_keys``."""
ALL = {"app/a": "1", "app/b": "2", "other": "3"}


def encoded(text):
    return b64encode(text.encode()).decode()


def three_keys(site):
    for key, text in ALL.items():
        site.post("keys/put", key=key, value=encoded(text))


def overwritten(site):
    three_keys(site)
    site.post("keys/put", key="app/a", value=encoded("mistake"))


def large_folder(site, budget=10_000):
    """The budget of versions has room for two of the three values below ``big/``."""
    site.propose(SetKeyVersions(KeyVersionSettings(key_versions_bytes=budget)))
    three_keys(site)
    for name in "abc":
        site.post("keys/put", key=f"big/{name}", value=encoded(LARGE))


def without_versions(site):
    large_folder(site, budget=0)


def stored(site):
    return {entry.key: entry.value.decode() for entry in site.registry.keys.entries("")}


def first_value_status(site):
    return site.send("GET", f"/api/keys/version?key=app/a&revision={FIRST}").status_code


def deletion(name, prefix, *, force=False, **fields):
    return Row(
        name=f"deletion of {name}",
        http=Post("keys/delete", {"prefix": prefix, "force": force}),
        command=f"kv delete --prefix {prefix}" + " --force" * force if prefix else None,  # see test_key_guards.py
        python=lambda client: client.keys.delete_prefix(prefix, force=force),
        then=None if "refusal" in fields else stored,
        **fields,
    )


def replacement(name, prefix, *, force=False, **fields):
    operations = [{"op": "delete", "prefix": prefix}, {"op": "put", "key": "done", "value": encoded("yes")}]
    return Row(
        name=f"transaction that deletes {name}",
        given=large_folder,
        http=Post("keys/transaction", {"operations": operations, "force": force}),
        python=lambda client: client.keys.transaction([Delete(prefix, prefix=True), Put("done", "yes")], force=force),
        **fields,
    )


def restore(name, prefix, *, force=False, **fields):
    return Row(
        name=f"restore of {name}",
        given=overwritten,
        http=Post("keys/restore", {"prefix": prefix, "revision": THIRD, "force": force}),
        command=f"kv restore '{prefix}' --to {THIRD}" + " --force" * force,
        python=lambda client: client.keys.restore(prefix, THIRD, force=force),
        **fields,
    )


def purge(name, key, *, prefix=False, force=False, **fields):
    return Row(
        name=f"purge of {name}",
        given=overwritten,
        http=Post("keys/purge", {"prefix" if prefix else "key": key, "force": force}),
        command=f"kv purge '{key}'" + " --prefix" * prefix + " --force" * force,
        python=lambda client: client.keys.purge(key, prefix=prefix, force=force),
        then=first_value_status,
        **fields,
    )


EMPTY = {"refusal": "must not be empty", "reason_code": "empty-prefix"}
IRREVERSIBLE = {"refusal": "could not be undone", "reason_code": "irreversible"}
NOTHING = {"refusal": "nothing is retained", "reason_code": "nothing-retained"}

ROWS = [
    Row(
        name="write of an earlier value",
        given=overwritten,
        http=Post("keys/put", {"key": "app/a", "value": encoded("1")}),
        command=f"kv put app/a --from-revision {FIRST}",
        console=Form("key-version", {"key": "app/a", "revision": THIRD + 1}, {"restore": FIRST}),
        then=stored,
        expected=ALL,
    ),
    Row(
        name="put of a key",
        given=three_keys,
        http=Post("keys/put", {"key": "app/a", "value": encoded("new")}),
        command="kv put app/a new",
        python=lambda client: client.keys.put("app/a", "new"),
        console=Form("edit-key", {"key": "app/a"}, {"encoding": "lf", "value": "new"}),
        then=stored,
        expected=ALL | {"app/a": "new"},
    ),
    Row(
        name="import of keys",
        given=three_keys,
        http=Post("keys/transaction", {"operations": [{"op": "put", "key": "app/a", "value": encoded("new")}]}),
        command="kv import {directory}/keys.json",
        files={"keys.json": f'[{{"key": "app/a", "flags": 0, "value": "{encoded("new")}"}}]'},
        python=lambda client: client.keys.transaction([Put("app/a", "new")]),
        then=stored,
        expected=ALL | {"app/a": "new"},
    ),
    Row(
        name="deletion of a key",
        given=three_keys,
        http=Post("keys/delete", {"key": "app/b", "expected_revision": SECOND}),
        command=f"kv delete app/b --expected-revision {SECOND}",
        python=lambda client: client.keys.delete("app/b", expected_revision=SECOND),
        console=Form("delete-key", {"key": "app/b"}),
        then=stored,
        expected={"app/a": "1", "other": "3"},
    ),
    deletion("a small folder", "app/", given=three_keys, expected={"other": "3"}),
    deletion("a prefix without keys", "none/", given=three_keys, expected=ALL),
    deletion("a folder that is too large to undo", "big/", given=large_folder, **IRREVERSIBLE),
    deletion("a folder that is too large to undo, forced", "big/", force=True, given=large_folder, expected=ALL),
    deletion("a large folder while versions are off", "big/", given=without_versions, expected=ALL),
    deletion("the empty prefix", "", given=three_keys, **EMPTY),
    deletion("the empty prefix while versions are off", "", given=without_versions, **EMPTY),
    deletion("the empty prefix, forced", "", force=True, given=three_keys, expected={}),
    replacement("a small folder", "app/", then=lambda site: "app/a" in stored(site), expected=False),
    replacement("a folder that is too large to undo", "big/", **IRREVERSIBLE),
    replacement("a large folder, forced", "big/", force=True, then=stored, expected=ALL | {"done": "yes"}),
    replacement("the empty prefix", "", **EMPTY),
    Row(
        name="undo of a write",
        given=overwritten,
        http=Post("keys/undo", {"revision": THIRD + 1}),
        command=f"kv undo {THIRD + 1}",
        python=lambda client: client.keys.undo(THIRD + 1),
        then=stored,
        expected=ALL,
    ),
    Row(
        name="undo of a write whose key has changed since",
        given=overwritten,
        http=Post("keys/undo", {"revision": FIRST}),
        command=f"kv undo {FIRST}",
        python=lambda client: client.keys.undo(FIRST),
        refusal="it has changed since",
    ),
    restore(
        "a folder", "app/", console=Form("restore-keys", {"prefix": "app/", "to": THIRD}), then=stored, expected=ALL
    ),
    restore("the empty prefix", "", **EMPTY),
    restore("the empty prefix, forced", "", force=True, then=stored, expected=ALL),
    purge("a key", "app/a", expected=410),
    purge("a key without earlier values", "app/b", expected=200),
    purge("a folder", "app/", prefix=True, expected=410),
    purge("a folder that is given as a key", "app/", expected=200, **NOTHING),
    purge("a missing key, forced", "app/c", force=True, expected=200),
    purge("the empty prefix", "", prefix=True, expected=200, **EMPTY),
    purge("the empty prefix, forced", "", prefix=True, force=True, expected=410),
]
