"""A documented name may go only with an upgrade step, and any other name may go without one."""

import pytest

from tests.releases.removals import names_in_upgrade_steps, unannounced

WORDS = {"ServiceView", "pick", "prefer_zone", "Lock"}
CHANGELOG = """\
# Changelog

Read about `intro`.

## 0.10.0 (unreleased)

### Upgrade steps

| change | what to do |
|---|---|
| `artemis stays` is stricter | nothing |

| removed | use |
|---|---|
| `--old-flag` and `artemis old`, and without_backticks | `artemis new` |
| `old_setting` | nothing |

### Removed

| removed | use |
|---|---|
| `elsewhere` | nothing |

## 0.9.0 (2027-01-05)

### Upgrade steps

| removed | use |
|---|---|
| `earlier` | nothing |

## 0.8.0 (2026-12-01)
"""


@pytest.mark.parametrize(
    ("version", "names"),
    [("0.10.0", {"--old-flag", "artemis old", "old_setting"}), ("0.9.0", {"earlier"}), ("0.8.0", set())],
)
def test_only_the_removals_in_the_upgrade_steps_of_the_version_count(version, names):
    assert names_in_upgrade_steps(CHANGELOG, version) == names


def test_a_version_without_upgrade_steps_does_not_get_those_of_another():
    assert names_in_upgrade_steps(CHANGELOG.replace("### Upgrade steps", "### Added", 1), "0.10.0") == set()


@pytest.mark.parametrize(
    ("fact", "name"),
    [
        ("client Lock", "Lock"),
        ("client Lock.__enter__", "Lock.__enter__"),
        ("client ServiceView.pick is sync", "ServiceView.pick"),
        ("client ServiceView.pick takes prefer_zone=", "prefer_zone"),
        ("client ServiceView.pick takes prefer_zone at position 1", "prefer_zone"),
        ("required ServiceView.pick prefer_zone", "prefer_zone"),
        ("command artemis kv import", "artemis kv import"),
        ("flag artemis convert-config --also", "--also"),
        ("flag artemis lock --leftovers wait-all", "--leftovers wait-all"),
        ("variable artemis status ARTEMIS_CACERT", "ARTEMIS_CACERT"),
        ("setting keep_alive_s", "keep_alive_s"),
        ("route GET /api/traffic?service=orders: 200", "/api/traffic"),
        ("operation POST /api/pull-out", "/api/pull-out"),
        ("field GET /api/tokens: .tokens[].right", "right"),
        ("field artemis status: .members[] is a str", "members"),
        ("header GET /api/tokens: x-artemis-revision", "x-artemis-revision"),
        ("metric artemis_protection_active is a gauge", "artemis_protection_active"),
        ("metric artemis_http_requests_total has the label outcome", "outcome"),
        ("exit artemis status: 0", "artemis status"),
        ("entry point artemis.discovery_filters", "artemis.discovery_filters"),
    ],
)
def test_a_documented_name_may_go_only_if_a_step_has_it(fact, name):
    assert unannounced([fact], WORDS, {name}) == []
    assert unannounced([fact], WORDS, set()) == [fact]
    assert unannounced([fact], WORDS, {f"{name}s", name[:-1]}) == [fact]


def test_a_name_of_the_client_that_the_manual_does_not_show_may_go():
    facts = ["client ServiceView.peers_of", "client ServiceView.pick takes keeper=", "client Keeper.pick is sync"]
    assert unannounced(facts, WORDS, set()) == []


def test_the_flags_of_a_command_go_with_it_but_not_with_a_mere_mention():
    flags = ["flag artemis lock --wait", "flag artemis locks --json"]
    assert unannounced(["command artemis lock", *flags], WORDS, {"artemis lock"}) == ["flag artemis locks --json"]
    assert unannounced(flags, WORDS, {"artemis lock"}) == flags
