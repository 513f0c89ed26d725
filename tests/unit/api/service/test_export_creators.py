"""An export records who created, updated and rotated it, from the log format in which all members keep that."""

import json

import pytest

from artemis.commands import decode_entry
from tests.support.access import bearer
from tests.support.applying import Site

EXPORT = "region export us --service a* --url http://127.0.0.1:1"


@pytest.fixture
def site(monkeypatch, capsys):
    return Site(monkeypatch, capsys)


def run_as(site, name, line):
    """Run a command as a new admin, and return its stdout."""
    site.credentials = bearer(site.post("tokens/create", id=name, right="admin")["token"])
    site.run(line)
    return site.stdout


def authors(site):
    site.run("token list --creators")
    header, *rows = map(str.split, site.stdout.splitlines())
    (row,) = [dict(zip(header, row, strict=True)) for row in rows if row[0] == "export-us"]
    return [row.get(column, "-") for column in ("CREATED_BY", "UPDATED_BY", "ROTATED_BY")]


def follows(site, invitation):
    headers = bearer(json.loads(invitation)["token"])
    site.cluster.cluster_id = "ab"  # part of every cursor
    response = site.api.send("GET", "/api/export?cursor=now&wait=0", headers=headers)
    if response.is_success:  # only a request for changes ends a rotation
        response = site.api.send("GET", f"/api/export?cursor={response.json()['cursor']}&wait=0", headers=headers)
    assert response.status_code in (200, 401), response.text
    return response.is_success


def rotate_fully(site, name, old):
    new = run_as(site, name, "region export us --rotate")
    assert [follows(site, each) for each in (old, new, old, new)] == [True, True, False, True]


def test_an_export_keeps_its_authors_through_every_change(site):
    invitation = run_as(site, "ann", EXPORT)
    assert authors(site) == ["ann", "-", "-"]
    run_as(site, "bob", "region export us --all --update")
    assert authors(site) == ["ann", "bob", "-"]
    rotate_fully(site, "cat", invitation)
    assert authors(site) == ["ann", "bob", "cat"]
    run_as(site, "dan", f"{EXPORT} --force")
    assert authors(site) == ["dan", "-", "-"]
    assert all(map(decode_entry, site.cluster.log))
