"""An invitation file as people really save it gives the same link, or an error that does not quote the secret."""

from __future__ import annotations

import io
import json
import textwrap

import msgspec
import pytest

from artemis.api.programs.cli.authority import CertificateAuthority
from artemis.api.programs.cli.invitation import certificates_in, read_invitation
from artemis.api.programs.cli.output import CommandError

CA = CertificateAuthority.create("eu").issued
SECRET = "artemis_0123456789abcdefghij"
FIELDS = {"version": 1, "region": "eu", "urls": ["https://eu:8443"], "ca": CA.certificate.decode(), "token": SECRET}
LINE, PRETTY = json.dumps(FIELDS), json.dumps(FIELDS, indent=4)

TEXTS = {
    "as printed": LINE + "\n",
    "pretty with CRLF": PRETTY.replace("\n", "\r\n"),
    "no-break spaces": PRETTY.replace("    ", "\xa0\xa0"),
    "wrapped": "\n".join(textwrap.wrap(LINE, 72, drop_whitespace=False)),
    "with a later field": json.dumps(FIELDS | {"later": {"a": 1}}),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_saved_invitation_is_read(encoding):
    for name, text in TEXTS.items():
        assert msgspec.to_builtins(read_invitation(io.BytesIO(text.encode(encoding)), "f")) == FIELDS, name


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("\r\n", "is empty"),
        (LINE[:-9], "must contain the whole JSON object"),
        (LINE.replace('"', "”"), "must contain the whole JSON object"),
        (SECRET, "must contain the whole JSON object"),
        (json.dumps(SECRET), "must contain the whole JSON object"),
        ('{"a":' * 50_000, "must contain the whole JSON object"),
        (f"See below:\n{LINE}", "and nothing else"),
        (LINE + json.dumps(FIELDS | {"region": "ap"}), "and nothing else"),
        (LINE.replace('"eu"', '"\udcfc"'), "line 1 is not valid UTF-8"),
        (json.dumps(FIELDS | {"version": 2}), "is not an invitation of version 1"),
        (json.dumps(FIELDS | {"urls": SECRET}), r"\$.urls"),
        (json.dumps({"id": "ci", "token": SECRET}), "missing required field"),
        (LINE.replace('"eu"', '"\\ud800"'), "must contain the whole JSON object"),
        (" " * 2_000_000, "more than 1048576 bytes"),
    ],
    ids=lambda value: ascii(value[:12]),
)
def test_a_damaged_invitation_gets_a_clear_error(text, error):
    with pytest.raises(CommandError, match=error) as raised:
        read_invitation(io.BytesIO(text.encode(errors="surrogateescape")), "us.invitation")
    assert raised.value.message.startswith("us.invitation: ")
    assert SECRET not in raised.value.message


def test_a_private_key_beside_the_ca_stays_out_of_the_invitation(tmp_path):
    (tmp_path / "ca.pem").write_bytes("# Zürich\n".encode() + (CA.key + CA.certificate).replace(b"\n", b"\r\n"))
    assert certificates_in(tmp_path / "ca.pem") == CA.certificate.decode()
