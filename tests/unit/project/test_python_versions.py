"""The supported versions of Python are named in several files, and behave alike."""

import re
import ssl
import tomllib

import pytest
import trustme

from artemis.client.connection.certificates import tls_context
from artemis.consensus.tls import certificates
from tools.releases import ROOT


def test_ci_tests_the_oldest_and_the_newest_declared_version():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    oldest, *_, newest = re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"]))
    assert project["requires-python"] == f">={oldest}"
    assert f"PYTHONS=({oldest} {newest})" in (ROOT / ".ci" / "install").read_text("utf-8")
    assert re.findall(r"PYTHON=python(\S+)", (ROOT / ".ci" / "run").read_text("utf-8")) == [oldest, newest]
    assert f"$(MAKE) test PYTHON=python{newest} " in (ROOT / "Makefile").read_text("utf-8")


@pytest.fixture
def files(tmp_path):
    authority = trustme.CA()
    issued = authority.issue_cert("n1")
    paths = [tmp_path / name for name in ("cert", "key", "ca")]
    for path, pem in zip(paths, (issued.cert_chain_pems[0], issued.private_key_pem, authority.cert_pem), strict=True):
        pem.write_to_path(path)
    return paths


def test_certificates_that_worked_are_not_refused_by_the_stricter_default_of_python_3_13(files, monkeypatch):
    create = ssl.create_default_context

    def create_strict(**options):
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    member = certificates._build_contexts(
        certificates.TlsFiles(*files), [each.read_bytes() for each in files], "ignored"
    )
    for context in (member.dialer, tls_context(str(files[2]), None)._current_context()):
        assert not context.verify_flags & ssl.VERIFY_X509_STRICT
