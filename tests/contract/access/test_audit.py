"""The audit log: what each change and refusal leaves in it, and what happens when it cannot be written."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from artemis.api.service.access import audit as audit_log
from artemis.errors import Unavailable
from jepsen_lite.waiting import until, until_async
from tests.support.access import REGISTER, SERVICES, STRANGER, WRITES, Site, bearer
from tests.support.audit import audited, lines
from tests.support.http import camel_instance
from tests.support.sockets import play


def test_the_audit_log_has_each_change_and_refusal_and_no_secret(tmp_path: Path) -> None:
    site = Site(audit=(audit := audited(tmp_path)))
    secret, admin = site.token("register", "shop-"), bearer(site.token("admin"))
    body = {"instances": [camel_instance("shop-cart"), camel_instance("pay")]}
    site.ask(REGISTER, body, **bearer(secret), **{"x-artemis-request-id": "r1"})
    site.ask(WRITES[1], body, **bearer(secret))
    site.ask(WRITES[2], {"instances": [camel_instance("shop-cart")]}, **bearer(secret))
    made = site.ask("/api/tokens/create", {"id": "ci", "right": "read"}, **admin).json()["token"]
    site.ask("/api/tokens/delete", {"id": "no name"}, **admin)
    order = {"machine": {"ip": "10.0.0.1"}, "by": "ann", "reason": "its disk fails", "dry_run": True, "strict": False}
    site.ask("/api/pull-out", order, **admin)
    site.ask(SERVICES, {})
    site.ask(SERVICES, {}, **admin)
    audit.close()
    first = {"time": "2023-11-14T22:13:20.000Z", "node": "n1"}
    by = {"token": "register", "address": STRANGER}
    pay = "token register may not register 'pay'"
    nobody = (
        "a client without a token may not do this: it requires the read permission"
        " (/artemis/api/discovery/services.json)"
    )
    assert lines(tmp_path) == [
        first | {"operation": "access", "outcome": "refused", "address": STRANGER, "message": pay},
        first | by | {
            "operation": "register", "outcome": "partial_fail", "request_id": "r1", "revision": 1,
            "applied": "applied", "instances": ["lab/shop-cart/i1"], "failed": ["lab/pay/i1"],
        },
        first | by | {
            "operation": "unregister", "outcome": "success", "revision": 2, "applied": "applied",
            "instances": ["lab/shop-cart/i1"],
        },
        first | by | {
            "token": "admin", "operation": "create-token", "outcome": "success", "revision": 2, "applied": "applied",
            "created": "ci", "right": "read",
        },
        first | by | {
            "token": "admin", "operation": "delete-token", "outcome": "http-400", "applied": "not-applied",
        },
        first | by | order | {
            "token": "admin", "operation": "pull-out", "outcome": "success", "revision": 2, "applied": "not-applied",
        },
        first | {"operation": "access", "outcome": "refused", "address": STRANGER, "message": nobody},
    ]  # fmt: skip
    assert not any(each in (tmp_path / "audit").read_text() for each in (secret, made))


def test_an_apply_logs_tokens_and_refusals_as_the_token_routes_do(tmp_path: Path) -> None:
    def apply(secret, *tokens):
        body = {"set": "access", "objects": {"tokens": tokens}, "prune_all": True, "prune": True}
        return site.ask("/api/apply", body, **bearer(secret))

    site = Site(audit=(audit := audited(tmp_path)))
    operator, admin, reader = map(site.token, ("operate", "admin", "read"))
    ci = {"name": "ci", "right": "register", "services": ["shop-"], "secret": "s3cret" * 6}
    promoted = {"name": "ci", "right": "admin"}
    apply(operator, promoted)
    assert apply(reader).status_code == 403
    for tokens in [ci], [promoted], []:
        apply(admin, *tokens)
    audit.close()
    found = lines(tmp_path)
    assert [(line["operation"], line["outcome"]) for line in found[:4]] == [
        ("access", "refused"),
        ("apply", "no-permission"),
        ("access", "refused"),
        ("apply", "http-403"),
    ]
    assert found[0]["message"] == "token operate may not do this: it requires the admin permission (/api/apply)"
    expected = [
        {"operation": "create-token", "created": "ci", "right": "register", "services": ["shop-"]},
        {"operation": "update-token", "updated": "ci", "right": "admin"},
        {"operation": "delete-token", "deleted": "ci"},
    ]
    common = {"outcome": "success", "applied": "applied", "token": "admin", "address": STRANGER, "set": "access"}
    for line, fields in zip(found[4::2], expected, strict=True):
        assert line.items() >= (fields | common).items()
    assert "s3cret" not in (tmp_path / "audit").read_text()


def test_audit_files_have_a_limited_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "FILE_BYTES", 400)
    audit = audited(tmp_path)
    for number in range(100):
        audit.write("register", "success", {"revision": number})
    audit.close()
    files = sorted(tmp_path.iterdir())
    assert len(files) == 10
    assert all(file.stat().st_size <= 400 for file in files)
    assert lines(tmp_path)[-1]["revision"] == 99


@pytest.mark.parametrize("full", ["drop", "refuse"])
def test_a_change_that_cannot_be_written_down_is_counted_or_refused(tmp_path: Path, full: str) -> None:
    (tmp_path / "audit").symlink_to("/dev/full")
    audit = audited(tmp_path, full=full)
    site = Site("off", audit=audit)
    assert site.ask(REGISTER, {"instances": [camel_instance("first")]}).json()["responseStatus"]["status"] == "success"
    play(lambda: until_async(lambda: audit._failing))
    play(lambda: until_async(lambda: audit.lost == {"drop": 1, "refuse": 0}[full]))
    answer = site.ask(REGISTER, {"instances": [camel_instance("second")]})
    assert answer.status_code == {"drop": 200, "refuse": 503}[full]
    assert site.node.registry.instance_count == {"drop": 2, "refuse": 1}[full]
    assert (
        site.ask(SERVICES, {}).status_code == site.ask(WRITES[1], {"instances": [camel_instance()]}).status_code == 200
    )
    assert "artemis_audit_lost_total" in site.ask("/metrics", method="GET").text
    audit.close()


def write_and_wait(audit, revision):
    audit.write("register", "success", {"revision": revision})
    until(lambda: audit._backlog_bytes == 0)


def revisions(directory, name="audit"):
    return [line.get("revision") for line in lines(directory, name)]


@pytest.mark.parametrize("rotation", ["rename", "rename and create", "delete"])
def test_lines_follow_the_path_after_an_external_rotation(tmp_path, rotation):
    audit = audited(tmp_path)
    write_and_wait(audit, 1)
    (tmp_path / "audit").rename(tmp_path / "old")
    if rotation == "rename and create":
        (tmp_path / "audit").touch()
    if rotation == "delete":
        (tmp_path / "old").unlink()
    write_and_wait(audit, 2)
    audit.close()
    assert (revisions(tmp_path), audit.lost) == ([2], 0)


def test_the_renamed_file_is_used_until_a_new_one_can_be_opened(tmp_path):
    audit = audited(tmp_path, full="refuse")
    (tmp_path / "audit").rename(tmp_path / "old")
    (tmp_path / "audit").mkdir()
    write_and_wait(audit, 1)
    audit.check()
    (tmp_path / "audit").rmdir()
    write_and_wait(audit, 2)
    audit.close()
    assert (revisions(tmp_path, "old"), revisions(tmp_path)) == ([1], [2])


def test_lines_without_any_file_are_counted_as_lost(tmp_path):
    (directory := tmp_path / "logs").mkdir()
    audit = audited(directory)
    shutil.rmtree(directory)
    write_and_wait(audit, 1)
    audit.close()
    assert audit.lost == 1


@pytest.mark.parametrize("repaired", [True, False])
def test_refuse_keeps_the_line_of_an_accepted_change(tmp_path, caplog, repaired):
    (directory := tmp_path / "logs").mkdir()
    audit = audited(directory, full="refuse")
    shutil.rmtree(directory)
    audit.write("register", "success", {"revision": 1})
    until(lambda: audit._failing)
    for _ in range(3):
        with pytest.raises(Unavailable):
            audit.check()
    if repaired:
        directory.mkdir()
        write_and_wait(audit, 2)
        audit.check()
        assert revisions(directory) == [1, None, 2]
    audit.close()
    assert audit.lost == 0
    assert ('"revision":1' in caplog.text) is not repaired
