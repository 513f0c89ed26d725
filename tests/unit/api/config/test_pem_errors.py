"""A PEM file that OpenSSL cannot read is named with the cause, and no other file is blamed for it."""

import textwrap
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.config.sources import load
from artemis.api.config.table import ConfigError
from artemis.api.config.tls import check_import_certificate, load_certificates, read_check_cas
from artemis.api.programs.cli.authority import CertificateAuthority
from artemis.client.connection.certificates import tls_context
from artemis.common.text_files import pem_problem
from artemis.errors import InvalidInput

AUTHORITY = CertificateAuthority.create("test CA")
ISSUED = AUTHORITY.issue("n1", ["127.0.0.1"])
CLEAN = {"cert": ISSUED.certificate.decode(), "key": ISSUED.key.decode(), "ca": AUTHORITY.issued.certificate.decode()}
SAVED = {
    "indented": (lambda text: textwrap.indent(text, "    ").encode(), "line 1 is indented"),
    "pasted": (lambda text: textwrap.indent(text, "\t").lstrip().encode(), r"line \d+ is indented"),
    "powershell": (lambda text: text.encode("utf-16"), "is UTF-16"),
    "one-line": (lambda text: text.replace("\n", " ").encode(), "has lost its line breaks"),
}
NODE = {"tls_cert_file": "cert", "tls_key_file": "key", "tls_ca_file": "ca", "tls_client_certificates": "required"}
OTHERS = {"import_cert_file": "cert", "import_key_file": "key", "check_ca_file": "ca"}


@pytest.fixture(autouse=True)
def clean_files(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name, text in CLEAN.items():
        Path(name).touch(0o600)
        Path(name).write_text(text)


def load_others():
    config = load(OTHERS, {})
    check_import_certificate(config)
    read_check_cas(config)


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", CLEAN)
@pytest.mark.parametrize("how", SAVED)
def test_node_and_client_name_the_file_and_the_cause(how, name):
    save, cause = SAVED[how]
    Path(name).write_bytes(save(CLEAN[name]))
    with pytest.raises(ConfigError, match=f"^tls_{name}_file = {name}: {cause}"):
        load_certificates(load(NODE, {}))
    with pytest.raises(ConfigError, match=f"_{name}_file = {name}: {cause}"):
        load_others()
    with pytest.raises(InvalidInput, match=f" {name}: {cause}"):
        tls_context("ca", ("cert", "key"))


def test_a_wrong_key_is_still_blamed_on_the_key_and_a_bundle_with_an_indented_part_still_loads():
    Path("ca").write_text(textwrap.indent(CLEAN["cert"], "  ") + CLEAN["ca"])
    load_certificates(load(NODE, {}))
    tls_context("ca", ("cert", "key"))
    Path("key").write_bytes(AUTHORITY.issue("n2", ["127.0.0.1"]).key)
    with pytest.raises(ConfigError, match=r"^tls_key_file = key: is not a PEM key"):
        load_certificates(load(NODE, {}))


@given(st.text("ab #\t\n", max_size=20), st.sampled_from(["\n", "\r\n"]), st.sampled_from(["utf-8", "utf-8-sig"]))
def test_comments_and_line_ends_are_no_problem(comment, newline, encoding):
    text = f"{CLEAN['cert']}{comment}\n{CLEAN['ca']}{comment}"
    assert pem_problem(text.replace("\n", newline).encode(encoding)) is None
