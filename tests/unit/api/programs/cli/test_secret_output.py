"""``--output`` of the commands that make a secret: the file never loses a valid one."""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path

import pytest

from tests.support.applying_access import secret_site

CREATE = "token create orders --right read --output orders.token"
FILE = Path("orders.token")


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    return secret_site(monkeypatch, capsys, tmp_path)


def test_a_second_run_keeps_the_secret(site):
    assert site.run(CREATE) == ""
    assert FILE.stat().st_mode & 0o777 == 0o600
    assert "token orders exists" in site.run(CREATE, 1)
    assert (site.whoami(FILE.read_text().strip()), os.listdir()) == (["orders"], [FILE.name])


def test_an_existing_file_keeps_its_owner_its_mode_and_its_link(site):
    site.run(CREATE)
    FILE.chmod(0o440)
    if os.geteuid() == 0:
        os.chown(FILE, 12345, 23456)
    before = FILE.stat()
    Path("link").symlink_to(FILE)
    site.run("token rotate orders --overlap 0 --output link --json")
    assert json.loads(site.stdout) == {"id": "orders", "output": "link"}
    after = FILE.stat()
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)
    assert (after.st_ino != before.st_ino, Path("link").is_symlink()) == (True, True)
    assert site.whoami(FILE.read_text().removesuffix("\n")) == ["orders"]


@pytest.mark.parametrize("command", ["token create a --right read", "token rotate orders", "region export us --all"])
@pytest.mark.parametrize("output", ["missing/a", "pipe", "orders.token/a", ".", "''", "/dev/stdout"])
def test_a_file_that_cannot_be_written_stops_the_request(site, command, output):
    site.run(CREATE)
    os.mkfifo("pipe")
    entries = len(site.cluster.log)
    assert "--output" in site.run(f"{command} --output {output}", 2)
    assert (len(site.cluster.log), sorted(os.listdir())) == (entries, [FILE.name, "pipe"])


def test_a_secret_whose_file_cannot_be_replaced_is_kept_beside_it(site, monkeypatch):
    def busy(*_):
        raise OSError(errno.EBUSY, "Device or resource busy")

    monkeypatch.setattr(Path, "replace", busy)
    printed = site.run(CREATE, 5)
    (kept,) = Path().iterdir()
    assert (kept.name in printed, site.whoami(kept.read_text().strip())) == (True, ["orders"])


def test_an_invitation_goes_to_the_file(site):
    site.run("region export us --all --url http://127.0.0.1:1 --output us.invitation")
    assert (site.stdout, json.loads(Path("us.invitation").read_text())["region"]) == ("", "lab")


@pytest.mark.parametrize("command", ["token create a --right read --certificate", "region export us --all --update"])
def test_a_command_without_a_secret_refuses_the_option(site, command):
    assert "--output cannot be combined" in site.run(f"{command} --output a", 2)
