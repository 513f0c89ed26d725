"""A message about permissions names the node's uid, and the command in it removes the error."""

import codecs
import os
import re
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from artemis.api.config.rules import read_secret
from artemis.api.config.sources import load
from artemis.api.config.table import ConfigError
from artemis.api.config.tls import load_certificates, read_check_cas
from artemis.api.node import process
from artemis.api.programs.cli.authority import CertificateAuthority
from artemis.api.server.lifecycle import StartError

IS_ROOT = os.geteuid() == 0
UID = 10001 if IS_ROOT else os.geteuid()
"""Root plays the operator of a container. Any other user can only take permissions from itself."""
UNREADABLE = 0o600 if IS_ROOT else 0o000
UNWRITABLE = 0o755 if IS_ROOT else 0o555


@pytest.fixture
def directory():
    """Unlike ``tmp_path``, other users can enter it."""
    path = Path(tempfile.mkdtemp(prefix="it's "))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


@contextmanager
def as_node():
    # Codecs are imported on their first use, and the interpreter's directory may be closed to other users.
    for encoding in ("ascii", "idna", "latin-1", "utf-8-sig"):
        codecs.lookup(encoding)
    before = os.geteuid()
    os.seteuid(UID)
    try:
        yield
    finally:
        os.seteuid(before)


def assert_the_remedy_works(action):
    with pytest.raises((ConfigError, StartError)) as refused, as_node():
        action()
    assert f"uid {UID}" in str(refused.value)
    (command,) = re.findall("`(.*?)`", str(refused.value))
    subprocess.run(command, shell=True, check=True)
    with as_node():
        action()


def file_with(path, content, mode):
    path.write_bytes(content)
    path.chmod(mode)
    return path


@pytest.mark.parametrize("mode", [0o444, 0o666, UNREADABLE])
def test_a_mounted_secret(directory, mode):
    path = file_with(directory / "secret", b"0123456789abcdef", mode)
    assert_the_remedy_works(lambda: read_secret(path))


def test_a_secret_in_a_directory_that_the_node_cannot_enter(directory):
    (directory / "secrets").mkdir()
    path = file_with(directory / "secrets" / "secret", b"0123456789abcdef", 0o600)
    os.chown(path, UID, -1)
    path.parent.chmod(0o600)
    assert_the_remedy_works(lambda: read_secret(path))


def test_a_configuration_file(directory):
    path = file_with(directory / "node.toml", b"", UNREADABLE)
    assert_the_remedy_works(lambda: load({}, {}, str(path)))


@pytest.mark.parametrize("closed", ["tls_cert_file", "tls_key_file", "tls_ca_file", "check_ca_file"])
def test_certificates(directory, closed):
    authority = CertificateAuthority.create("test")
    issued, ca = authority.issue("n1", ["127.0.0.1"]), authority.issued.certificate
    files = {"tls_cert_file": issued.certificate, "tls_key_file": issued.key, "tls_ca_file": ca, "check_ca_file": ca}
    config = load({key: str(file_with(directory / key, content, 0o600)) for key, content in files.items()}, {})

    def read():
        return load_certificates(config), read_check_cas(config)

    read()  # imports what it needs, which the other uid may be unable to read
    for key in files.keys() - {closed}:
        os.chown(directory / key, UID, -1)
    (directory / closed).chmod(UNREADABLE)
    assert_the_remedy_works(read)


@pytest.mark.parametrize("exists", [False, True] if IS_ROOT else [True])
def test_a_bind_mount_for_the_data(directory, exists):
    config = load({"data_dir": str(directory / "node")}, {})
    if exists:
        config.data_dir.mkdir(UNWRITABLE)

    def start():
        process._create_data_dir(config.data_dir)
        process._own_token(config)

    assert_the_remedy_works(start)
    assert directory.stat().st_uid == os.geteuid(), "the parent may hold other things"


@pytest.mark.parametrize("exists", [False, True] if IS_ROOT else [True])
def test_the_audit_log(directory, exists):
    config = load({"audit_file": str(directory / "audit")}, {})
    if exists:
        file_with(directory / "audit", b"", 0o444)
    assert_the_remedy_works(lambda: process._open_audit_log(config).close())
