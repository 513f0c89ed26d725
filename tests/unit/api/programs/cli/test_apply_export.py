"""The variables in an export, and applying it to another cluster."""

import json
from pathlib import Path

import pytest

from tests.support.applying import Site, instance, write

VALUES = {"VERSION": "1.2", "FIRST": "/first", "SECOND": "/second"}


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    site = Site(monkeypatch, capsys)
    checks = [{"type": "http", "url": {"env": name}} for name in ("FIRST", "SECOND")]
    keys = [{"key": "a", "value": {"env": "VERSION"}}]
    write(Path("team"), keys=keys, instances=[instance(url="http://127.0.0.1:1/", checks=checks)])
    run_with(site, "apply -f team", VALUES)
    return site


@pytest.fixture
def other(monkeypatch, capsys):
    return Site(monkeypatch, capsys)


def run_with(site, command, variables, code=0):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        return site.run(command, code)


def exported(site, flags=""):
    site.run(f"export --json {flags}")
    return json.loads(site.stdout)


def generated(site):
    pages = [site.get(f"apply/definitions?section={section}&hidden=true") for section in ("keys", "instances")]
    return {each["reference"]: each["value"] for page in pages for each in page["hidden"]}


@pytest.mark.slow
@pytest.mark.parametrize("names", ["original", "generated", "both", "none"])
def test_an_export_reproduces_the_values(site, other, names):
    variables = {
        "original": VALUES,
        "generated": generated(site),
        "both": dict.fromkeys(VALUES, "/unrelated") | generated(site),
        "none": {},
    }[names]
    site.run("export copy" if variables else "export copy --with-values")
    printed = run_with(other, "apply -f copy", variables)
    assert exported(other, "--with-values") == exported(site, "--with-values")
    assert ("takes the place of" in printed) == (names in ("generated", "both"))
    assert ("/first" in printed) == (names == "none")


@pytest.mark.parametrize(("value", "names"), [("1.2", 1), ("other", 2)])
def test_keys_share_a_variable_only_if_they_have_the_same_value(site, value, names):
    write(Path("more"), keys=[{"key": "b", "value": {"env": "VERSION"}}])
    run_with(site, "apply -f more", {"VERSION": value})
    assert len({key["value"]["env"] for key in exported(site)["keys"]}) == names
    assert exported(site, "--keys b")["keys"][0]["value"] == {"env": "VERSION"}


@pytest.mark.slow
def test_the_variable_does_not_overwrite_a_later_change(site):
    site.post("keys/put", key="a", value="/w==")
    site.run("export copy")
    run_with(site, "apply -f copy --adopt", VALUES)
    assert exported(site, "--with-values")["keys"] == [{"key": "a", "value_base64": "/w=="}]


def test_a_check_does_not_get_the_generated_variable_of_a_removed_one(site, other):
    content = exported(site)
    del content["instances"][0]["checks"][0]
    write(Path("copy"), **content)
    assert "SECOND is not set" in run_with(other, "apply -f copy", generated(site), code=2)


def test_values_are_sent_only_on_request_and_queries_never(site):
    assert "/first" not in str(site.get("apply/definitions?section=instances"))
    run_with(site, "apply -f team", VALUES | {"FIRST": "/first?s3cret"})
    assert "s3cret" not in str(site.get("apply/definitions?section=instances&hidden=true"))
