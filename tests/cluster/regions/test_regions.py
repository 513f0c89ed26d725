"""Links between real nodes, made with the ``artemis`` command: TLS, client certificates, restarts and secrets."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest

from artemis.api.programs.cli.authority import CertificateAuthority
from artemis.api.programs.cli.tools import main
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.namespaces import NamespaceCluster, obstacle
from jepsen_lite.process import ClusterError
from jepsen_lite.regions import REGIONS, import_of, regions
from jepsen_lite.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class Operator:
    """Runs commands at the first node of a secure cluster, with its admin token."""

    def __init__(self, cluster: Cluster, capsys, *flags: str) -> None:
        self.cluster, self._capsys, self.printed = cluster, capsys, ""
        self._flags = [f"--server=https://{HOST}:{cluster.addresses['n1'].http_port}", "--timeout=20s", *flags]
        self._flags += [f"--cacert={cluster.directory}/n1-ca.pem", f"--token-file={cluster.directory}/n1/admin-token"]

    def __call__(self, *arguments: object, code: int | tuple[int, ...] = 0) -> str:
        """The standard output or, after a failure, the error."""
        found, (out, err) = main([*self._flags, *map(str, arguments)]), self._capsys.readouterr()
        assert found in (code if isinstance(code, tuple) else (code,)), out + err
        self.printed += out + err
        return err if code else out


def region(tmp_path: Path, name: str, *arguments: str, size: int = 1) -> Cluster:
    audit = f"--audit-file={tmp_path}/{name}-audit.log"
    flags = ["--region", name, "--log-level=debug", *([audit] if size == 1 else []), *arguments]
    return Cluster(tmp_path / name, size=size, secure=True, arguments=flags)


def test_the_commands_link_two_regions_and_fail_over_and_no_output_has_the_secret(tmp_path, capsys):
    file = tmp_path / "us.invitation"
    with region(tmp_path, "eu", "--readers=1") as exporter, region(tmp_path, "us", "--readers=1") as importer:
        eu, us = Operator(exporter, capsys), Operator(importer, capsys)
        eu("register", "orders", "db-1", "--url=http://10.0.0.1:80/")
        text = eu("region", "export", "us", "--service=ord*")
        invitation, eu.printed = json.loads(text), ""

        file.write_text(json.dumps(invitation | {"ca": importer.ca_pem}))
        assert "its certificate is not trusted" in us("region", "import", file, code=2)
        file.write_text(json.dumps(invitation | {"token": invitation["token"] + "x"}))
        assert "the token is refused" in us("region", "import", file, code=2)
        file.write_text(text, "utf-16")
        assert "unencrypted" in us("region", "import", file, "--url=http://eu.invalid:8080", code=2)
        assert "is eu itself" in eu("region", "import", file, code=2)
        assert us("region", "import", file) == "importing eu: its services appear as SERVICE@eu\n"
        until(lambda: "current" in us("region", "list"), "the link is current")
        assert eu("region", "list").split() == ["EXPORT", "SERVICES", "us", "ord*"]

        policy = ("failover", "set", "orders", "--to=eu", "--reason=second site")
        assert us(*policy, "--dry-run") == "would have set the policy of orders: orders needs eu now\n"
        assert us("failover", "list") == ""
        us(*policy)
        assert us("failover", "list").splitlines()[1].split()[:5] == ["orders", "orders", "eu", "1", "eu"]
        assert "a failover policy names eu" in us("region", "remove", "eu", code=1)
        assert "warning: 1 service in failover: orders;" in us("status")
        assert 'artemis_failover_services{region="eu"} 1.0' in importer.text("n1", "/metrics")

        eu("region", "unexport", "us")
        until(lambda: "token: https://" in us("region", "list"), "the list has the error")
        assert 'artemis_import_errors_total{reason="token",region="eu"}' in importer.text("n1", "/metrics")
        us("debug", tmp_path / "debug.tar.gz")
        assert us("failover", "unset", "ordres").startswith("there is no policy of ordres")
        assert us("failover", "unset", "orders").startswith("deleted the policy of orders")
        assert us("region", "remove", "eu") == "removed the import of eu\n"
    with tarfile.open(tmp_path / "debug.tar.gz") as archive:
        texts = [archive.extractfile(member).read().decode() for member in archive]
    assert any("the link to eu does not advance" in each for each in texts)
    texts += [
        eu.printed,
        us.printed,
        *(path.read_text() for path in (*tmp_path.glob("*.log"), *tmp_path.glob("*/*.log"))),
    ]
    assert not [each for each in texts if invitation["token"] in each]
    audited = (tmp_path / "us-audit.log").read_text() + (tmp_path / "eu-audit.log").read_text()
    for operation in ("export-region", "import-region", "set-failover", "unexport-region", "remove-region"):
        assert f'"{operation}"' in audited


def test_the_copy_is_served_after_a_restart_of_all_nodes_with_the_link_cut(tmp_path, capsys):
    with region(tmp_path, "eu") as exporter, region(tmp_path, "us", size=3) as importer:
        eu, us = Operator(exporter, capsys), Operator(importer, capsys)
        eu("register", "orders", "db-1", "--url=http://10.0.0.1:80/")
        (tmp_path / "invitation").write_text(eu("region", "export", "us", "--all"))
        us("region", "import", tmp_path / "invitation")
        until(lambda: import_of(importer, "n1").get("instances") == 1, "the copy is there")
        exporter.kill("n1")
        importer.kill(*importer.ids)
        importer.heal()
        us("register", "stock", "s-1", "--url=http://10.0.0.2:80/")
        for node in importer.ids:
            assert '"db-1@eu"' in importer.text(node, "/api/discovery/service?service_id=orders@eu", timeout_s=10)
        assert us("region", "list")
        assert us.printed.count("are missing") == 2  # the admin token of n1 is not valid at the others
        (tmp_path / "token").write_text(importer.credentials["authorization"].removeprefix("Bearer "))
        listing = ("region", "list", f"--token-file={tmp_path}/token")
        until(lambda: us(*listing).count(": connect: ") == 3, "each member reports its error")
        exporter.heal()
        eu("unregister", "orders", "db-1")
        until(lambda: import_of(importer, "n1").get("instances") == 0, "the link has resumed")


def test_an_exporter_may_require_a_client_certificate(tmp_path, capsys):
    authority = CertificateAuthority.create("clients")
    for name, pem in zip(("cert", "key"), authority.issue("us"), strict=True):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(pem)
    exporter = region(tmp_path, "eu", "--tls-client-certificates=required")
    with (exporter.directory / "n1-ca.pem").open("ab") as trusted:
        trusted.write(authority.issued.certificate)
    exporter.tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    own = (f"--import-cert-file={tmp_path}/cert", f"--import-key-file={tmp_path}/key")
    with exporter, region(tmp_path, "us", *own) as importer, region(tmp_path, "ap") as other:
        eu = Operator(exporter, capsys, f"--cert={tmp_path}/cert", f"--key={tmp_path}/key")
        (tmp_path / "invitation").write_text(eu("region", "export", "us", "--all"))
        # With TLS 1.3, the reset of the connection can overtake the alert that explains it.
        error = Operator(other, capsys)("region", "import", tmp_path / "invitation", code=(2, 3))
        assert "set import_cert_file" in error or "cannot reach eu" in error
        Operator(importer, capsys)("region", "import", tmp_path / "invitation")
        until(lambda: import_of(importer, "n1").get("state") == "current", "the link is current")


def test_a_short_run_of_two_regions_under_faults_is_valid(tmp_path):
    if reason := obstacle():
        pytest.skip(f"no network namespaces: {reason}")
    eu, us = (NamespaceCluster(tmp_path / name, secure=True, arguments=["--region", name]) for name in REGIONS)
    with eu, us:
        result, text = regions({"eu": eu, "us": us}, seconds=1, seed=1)
    assert result == "valid", text
    assert "1 x cut the WAN\n1 x kill both leaders" in text


@pytest.mark.parametrize(
    ("files", "error"),
    [
        ({"cert": "cert"}, "import_key_file is not set: must be set together"),
        ({"cert": "missing", "key": "key"}, "cannot be read"),
        ({"cert": "other-cert", "key": "key"}, "must be a PEM certificate that belongs to import_key_file"),
    ],
)
def test_a_node_does_not_start_with_an_unusable_client_certificate(tmp_path, files, error):
    authority = CertificateAuthority.create("clients")
    for name, pem in zip(
        ("cert", "key", "other-cert"), (*authority.issue("us"), authority.issued.certificate), strict=True
    ):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(pem)
    flags = [f"--import-{kind}-file={tmp_path / name}" for kind, name in files.items()]
    with pytest.raises(ClusterError, match=error), region(tmp_path, "us", *flags):
        pass
