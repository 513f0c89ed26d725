"""A reload never installs a certificate that the next start, the other members or the clients would reject."""

import asyncio
import datetime
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from artemis.api.config.sources import LiveSettings, read
from artemis.api.config.table import ConfigError
from artemis.api.config.tls import load_certificates
from artemis.api.node import reload as reload_module
from artemis.api.node.reload import Reloader
from artemis.api.programs.cli.authority import CertificateAuthority

CA, OTHER_CA = CertificateAuthority.create("first"), CertificateAuthority.create("second")
HOST = "n1.test"
SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


def altered(days=(-1, 1), usages=(SERVER, CLIENT)):
    """A certificate of ``CA`` for n1 with another validity period or other extended key usages."""
    issued = CA.issue("n1", [HOST])
    model, now = x509.load_pem_x509_certificate(issued.certificate), datetime.datetime.now(datetime.UTC)
    period = [now + datetime.timedelta(days=each) for each in days]
    builder = x509.CertificateBuilder(model.issuer, model.subject, model.public_key(), model.serial_number, *period)
    for extension in model.extensions:
        is_usage = isinstance(extension.value, x509.ExtendedKeyUsage)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages) if is_usage else extension.value, False)
    signed = builder.sign(serialization.load_pem_private_key(CA.issued.key, None), hashes.SHA256())
    return issued._replace(certificate=signed.public_bytes(serialization.Encoding.PEM))


class Member:
    def __init__(self, directory, issued=None, **flags):
        self.files = {name: directory / f"{name}.pem" for name in ("cert", "key", "ca")}
        self.files["key"].touch(0o600)
        self.install(issued or CA.issue("n1", [HOST]))
        self.flags = {f"tls_{name}_file": str(path) for name, path in self.files.items()}
        self.flags |= {"advertise": f"https://{HOST}:8443", "tls_members": "require", **flags}
        self.live = LiveSettings(lambda: read(self.flags, {}))
        self.certificates = load_certificates(self.live.config)
        self.reloader = Reloader(self.live, self.certificates, None)
        self.reloader.attach(Mock(), Mock(), None)

    def install(self, issued, cas=(CA,)):
        self.files["cert"].write_bytes(issued.certificate)
        self.files["key"].write_bytes(issued.key)
        self.files["ca"].write_bytes(b"".join(each.issued.certificate for each in cas))

    def findings(self):
        return [(each.code, each.severity) for each in self.reloader.certificate_findings()]

    def reload(self):
        """Return the reason for the rejection, or None."""
        before = self.certificates.current
        result = asyncio.run(self.reloader.reload())
        assert result.certificates == (self.certificates.current is not before) == (result.error is None)
        return result.error


@pytest.fixture(autouse=True)
def keep_logging_configuration(monkeypatch):
    monkeypatch.setattr(reload_module.logs, "configure", Mock())


@pytest.mark.parametrize("members", ["off", "accept", "require"])
@pytest.mark.parametrize(
    ("issued", "reason", "links_only"),
    [
        (CA.issue("n2", [HOST]), "not the node id n1", True),
        (altered(usages=[SERVER]), "purpose", True),
        (altered(usages=[CLIENT]), "purpose", False),
        (CA.issue("n1", ["other.test"]), f"advertised host {HOST}", False),
        (OTHER_CA.issue("n1", [HOST]), "issuer", False),
        (altered(days=(-2, -1)), "expired", False),
        (altered(days=(1, 2)), "not yet valid", False),
        (CA.issue("n1", [HOST])._replace(key=CA.issue("n1").key), "tls_key_file", False),
    ],
)
@pytest.mark.slow
def test_an_unusable_certificate_is_rejected_with_the_reason(tmp_path, members, issued, reason, links_only):
    member = Member(tmp_path, tls_members=members)
    member.install(issued)
    if links_only and members == "off":
        assert member.reload() is None
        return
    assert reason in member.reload()
    assert member.certificates.failures == 1
    assert member.findings() == [("certificate-rejected", "warning")]
    member.install(CA.issue("n1", [HOST]))
    assert member.reload() is None
    assert member.findings() == []


@pytest.mark.parametrize(
    ("listen", "severity"), [(f"{HOST}:8443", "critical"), (f"{HOST}:9443", "warning"), ("127.0.0.2:8443", "warning")]
)
def test_a_certificate_without_the_advertised_name_is_critical_only_without_a_proxy(tmp_path, listen, severity):
    member = Member(tmp_path, CA.issue("n1", ["other.test"]), listen=listen, access="warn")
    assert member.findings() == [("certificate-name" if severity == "critical" else "certificate-proxy", severity)]
    assert member.reloader.has_unusable_certificate() == (severity == "critical")
    member.install(CA.issue("n1", [HOST]))
    assert member.reload() is None
    assert member.findings() == []


def test_a_key_that_the_next_start_would_refuse_is_rejected(tmp_path):
    member = Member(tmp_path)
    member.install(CA.issue("n1", [HOST]))
    member.files["key"].chmod(0o644)
    assert "chmod 600" in member.reload()
    assert member.findings() == [("certificate-rejected", "warning")]


@pytest.mark.slow
def test_the_ca_is_replaced_in_the_advised_steps_and_not_at_once(tmp_path):
    old, new = CA.issue("n1", [HOST]), OTHER_CA.issue("n1", [HOST])
    member = Member(tmp_path, old)
    member.install(new, [OTHER_CA])
    assert "first add the new CA on every member" in member.reload()
    for issued, cas in ((old, [CA, OTHER_CA]), (new, [CA, OTHER_CA]), (new, [OTHER_CA])):
        member.install(issued, cas)
        assert member.reload() is None


@pytest.mark.sample(1)
@pytest.mark.parametrize(("setting", "value"), [("tls_members", "accept"), ("advertise", "https://other.test")])
def test_a_setting_that_the_certificate_does_not_cover_is_rejected(tmp_path, setting, value):
    member = Member(tmp_path, CA.issue("web", [HOST]), tls_members="off")
    before = member.live.config
    member.flags[setting] = value
    with pytest.raises(ConfigError, match="would reject it"):
        member.reload()
    assert member.live.config is before
    member.install(CA.issue("n1", [HOST, "other.test"]))
    assert member.reload() is None


def test_client_certificates_are_not_reported_as_required_while_the_files_are_broken(tmp_path):
    member = Member(tmp_path)
    member.files["cert"].write_bytes(b"")
    member.flags["tls_client_certificates"] = "required"
    with pytest.raises(ConfigError, match="tls_cert_file"):
        member.reload()


def test_a_certificate_behind_a_proxy_or_of_an_unknown_ca_stays_renewable(tmp_path):
    member = Member(tmp_path, OTHER_CA.issue("internal"), tls_members="off")
    assert [HOST in problem for problem in member.certificates.problems()] == [True]
    member.install(OTHER_CA.issue("internal"))
    assert member.reload() is None


@pytest.mark.slow
def test_an_expired_certificate_is_replaced_but_only_by_a_good_one(tmp_path):
    member = Member(tmp_path, altered(days=(-2, -1)))
    member.install(CA.issue("n1"))
    assert "advertised host" in member.reload()
    member.install(CA.issue("n1", [HOST]))
    assert member.reload() is None


def test_the_file_watch_applies_the_same_checks(tmp_path, monkeypatch):
    monkeypatch.setattr(reload_module, "CERTIFICATE_POLL_S", 0.01)
    member = Member(tmp_path)
    before = member.certificates.current
    member.install(CA.issue("n2", [HOST]))

    async def watch():
        task = asyncio.create_task(member.reloader.watch_certificates())
        async with asyncio.timeout(30):
            while not member.certificates.failures:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        task.cancel()

    asyncio.run(watch())
    assert member.certificates.current is before
