"""What the chart renders. These tests need Helm, but no cluster."""

import re
import shutil

import pytest
import yaml

from artemis.api.config.sources import load
from artemis.api.config.tls import load_certificates
from artemis.api.programs.cli.authority import CertificateAuthority
from tests.kubernetes.helm import EVERYTHING, SYNC, refusal, rendered, succeeds, template
from tests.kubernetes.kubelet import environment_of
from tests.support.programs import snippets
from tools import manifests
from tools.releases import ROOT

pytestmark = pytest.mark.needs("helm")

MEMBERS, THE_SYNC = ("StatefulSet", "artemis"), ("Deployment", "artemis-kubernetes")
SCRAPES_SERVICES = {"enabled": True, "services": {"enabled": True}}
DEFAULTS = yaml.safe_load((manifests.CHART / "values.yaml").read_text("utf-8"))


def pod_of(objects, owner=MEMBERS):
    return objects[owner]["spec"]["template"]["spec"]


def config_of(objects, ip="192.0.2.1", **flags):
    fields = {"metadata.name": "artemis-0", "metadata.namespace": "registry", "status.podIP": ip}
    return load(flags, environment_of(pod_of(objects)["containers"][0], fields))


@pytest.mark.slow
def test_every_namespaced_object_names_its_namespace_and_no_pod_has_service_links():
    objects = rendered({**EVERYTHING, "serviceMonitor": {"enabled": True}})
    for (kind, name), each in objects.items():
        allowed = {None} if kind.startswith("Validating") else {"registry", "shop"}
        assert each["metadata"].get("namespace") in allowed, (kind, name)
    assert [pod_of(objects, owner)["enableServiceLinks"] for owner in (MEMBERS, THE_SYNC)] == [False, False]


@pytest.mark.slow
def test_an_empty_section_or_value_means_its_defaults():
    def emptied(values, depth):
        return {
            key: emptied(value, depth - 1) if depth and isinstance(value, dict) else None
            for key, value in values.items()
            if key not in ("resources", "name", "replicas", "existingSecret")
        }

    expected = rendered()
    for depth in range(3):
        assert rendered(emptied(DEFAULTS, depth), "--set=tokens.access=warn") == expected
    assert THE_SYNC in rendered({"sync": {**SYNC, "export": None, "resources": None}})
    assert "limits" not in pod_of(rendered({"resources": {"limits": None}}))["containers"][0]["resources"]


@pytest.mark.slow
def test_the_chart_works_as_a_dependency(tmp_path):
    shutil.copytree(manifests.CHART, tmp_path / "charts" / "artemis")
    dependency = {"name": "artemis", "version": "*", "condition": "artemis.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    (tmp_path / "values.yaml").write_text("artemis: {enabled: true, dns: null}\nglobal: {team: shop}")
    assert rendered({"artemis": {"tls": None, "tokens": {"access": "warn"}}}, chart=tmp_path) == rendered()
    assert rendered({"artemis": {"enabled": False}}, chart=tmp_path) == {}


@pytest.mark.slow
def test_the_service_for_clients_reaches_xds():
    objects = rendered({"xds": {"enabled": True}})
    assert {"name": "xds", "port": 8502, "targetPort": "xds"} in objects["Service", "artemis"]["spec"]["ports"]
    (member,) = pod_of(objects, MEMBERS)["containers"]
    assert {"name": "xds", "containerPort": config_of(objects, "10.0.0.1").xds_listen.port} in member["ports"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "kind", "port"), [("withoutClientCertificates", "tls", 8503), ("withoutTls", "plain", 8504)]
)
def test_the_service_for_clients_reaches_a_further_xds_port(value, kind, port):
    objects = rendered({"xds": {"enabled": True, value: True}, "tls": {"existingSecret": "tls"}})
    name = f"xds-{kind}"
    assert objects["Service", "artemis"]["spec"]["ports"][2:] == [{"name": name, "port": port, "targetPort": name}]
    (member,) = pod_of(objects, MEMBERS)["containers"]
    assert {"name": name, "containerPort": port} in member["ports"]
    assert getattr(config_of(objects, "10.0.0.1"), f"xds_{kind}_listen").port == port


@pytest.mark.slow
def test_services_can_preserve_the_addresses_of_clients():
    service = {"type": "NodePort", "externalTrafficPolicy": "Local"}
    objects = rendered({"service": service, "dns": {"enabled": True, "allowed": ["10.0.0.0/8"], "service": service}})
    for name in ("artemis", "artemis-dns"):
        assert objects["Service", name]["spec"]["externalTrafficPolicy"] == "Local"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run_as", "ids"), [({"assigned": True}, [None] * 3), ({"user": 1_000_680_000, "group": 0}, [1_000_680_000, 0, 0])]
)
def test_the_uid_can_be_chosen_or_left_to_the_platform(run_as, ids):
    objects = rendered({"runAs": run_as, "sync": SYNC})
    for owner in (MEMBERS, THE_SYNC):
        context = pod_of(objects, owner)["securityContext"]
        assert [context.get(key) for key in ("runAsUser", "runAsGroup", "fsGroup")] == ids
        assert context["runAsNonRoot"]


@pytest.mark.slow
def test_with_ipv6_nothing_is_left_on_ipv4():
    values = {"ipFamily": "IPv6", "advertise": "http://$(POD_IP):8080", "sync": SYNC}
    objects = rendered({**values, "dns": {"enabled": True, "allowed": ["fd00::/8"]}, "xds": {"enabled": True}})
    config = config_of(objects, "fd00::1")
    listeners = (config.listen, config.http.probe_listen, config.raft_listen, config.dns.listen, config.xds_listen)
    assert {each.host for each in listeners} == {"::"}
    assert config.advertise == "http://[fd00::1]:8080"
    assert {"--address-family=IPv6", "--probe-listen=[::]:8081"} <= {
        *pod_of(objects, THE_SYNC)["containers"][0]["args"]
    }


@pytest.mark.slow
def test_a_single_replica_bootstraps_unless_its_settings_forbid_it():
    cases = {"replicas": 1}, {"replicas": 1, "settings": {"bootstrap": False}}
    assert [config_of(rendered(values)).bootstrap for values in cases] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("claim", ["", "shared"])
def test_backups_go_to_a_writable_volume(claim):
    objects = rendered({"backup": {"enabled": True, "existingClaim": claim}})
    pod = pod_of(objects)
    assert {"name": "backup", "mountPath": str(config_of(objects).backup.dir)} in pod["containers"][0]["volumeMounts"]
    own = [each["metadata"]["name"] for each in objects[MEMBERS]["spec"]["volumeClaimTemplates"]]
    shared = [each["persistentVolumeClaim"]["claimName"] for each in pod["volumes"] if each["name"] == "backup"]
    assert (own, shared) == ((["data"], [claim]) if claim else (["data", "backup"], []))


@pytest.mark.slow
def test_labels_and_priority_reach_all_pods_and_no_selector():
    labels = {"example.com/team": "true", "1": ""}
    objects = rendered({"sync": SYNC, "podLabels": labels, "priorityClassName": "high"})
    for owner in (MEMBERS, THE_SYNC):
        spec = objects[owner]["spec"]
        assert spec["selector"] == {"matchLabels": {"app.kubernetes.io/name": owner[1]}}
        assert spec["template"]["metadata"]["labels"] == labels | spec["selector"]["matchLabels"]
        assert pod_of(objects, owner)["priorityClassName"] == "high"


def test_the_recipe_for_zones_selects_the_members_and_a_given_selector_is_kept():
    (recipe,) = snippets("Installing", ROOT / "docs" / "kubernetes.md")
    (zones,) = yaml.safe_load(recipe)["topologySpreadConstraints"]
    racks = {**zones, "topologyKey": "rack", "labelSelector": {"matchLabels": {"tier": "storage"}}}
    objects = rendered({"name": "other", "topologySpreadConstraints": [zones, racks]})
    members = ("StatefulSet", "other")
    selector = objects[members]["spec"]["selector"]
    assert pod_of(objects, members)["topologySpreadConstraints"] == [{**zones, "labelSelector": selector}, racks]


def test_no_probe_restarts_a_pod_in_maintenance():
    (container,) = pod_of(rendered({"maintenance": True}))["containers"]
    assert [key for key in container if key.endswith("Probe")] == ["readinessProbe"]


def test_the_sync_has_a_standby_that_an_upgrade_or_a_drain_leaves_running():
    objects = rendered({"sync": SYNC})
    spec = objects[THE_SYNC]["spec"]
    assert (spec["replicas"], spec["strategy"]["rollingUpdate"]["maxUnavailable"]) == (2, 0)
    assert objects["PodDisruptionBudget", THE_SYNC[1]]["spec"] == {"maxUnavailable": 1, "selector": spec["selector"]}
    (spread,) = pod_of(objects, THE_SYNC)["topologySpreadConstraints"]
    assert (spread["topologyKey"], spread["labelSelector"]) == ("kubernetes.io/hostname", spec["selector"])


@pytest.mark.slow
def test_the_documented_certificate_names_the_documented_urls(tmp_path):
    manual = (ROOT / "docs" / "kubernetes.md").read_text("utf-8")
    names = re.findall(r"`(\S*?artemis\S*?)`", re.search(r"(?s)It must name:(.*?)\n\n[^-]", manual)[1])
    authority = CertificateAuthority.create("test")
    issued = authority.issue("artemis", [name.replace("NAMESPACE", "registry") for name in names])
    files = {"cert": issued.certificate, "key": issued.key, "ca": authority.issued.certificate}
    for name, content in files.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(content)
    urls = re.findall(r'"(https://\S*?\$\(\S+?)"', manual + (manifests.CHART / "values.yaml").read_text("utf-8"))
    assert urls
    for url in {"", *urls}:
        objects = rendered({"tls": {"existingSecret": "tls"}, "advertise": url})
        config = config_of(objects, **{f"tls_{name}_file": str(tmp_path / name) for name in files})
        assert load_certificates(config).problems() == []


def test_the_service_monitor_selects_each_pod_once():
    values = {"sync": SYNC, "serviceMonitor": {"enabled": True, "labels": {"release": "monitoring"}}}
    objects = rendered(values).values()
    (monitor,) = (each for each in objects if each["kind"] == "ServiceMonitor")
    (selector,), (endpoint,) = monitor["spec"]["selector"]["matchExpressions"], monitor["spec"]["endpoints"]
    scraped = {
        each["metadata"]["name"]
        for each in objects
        if each["kind"] == "Service"
        and each["metadata"]["labels"][selector["key"]] in selector["values"]
        and endpoint["port"] in [port["name"] for port in each["spec"]["ports"]]
    }
    assert scraped == {"artemis-members", "artemis-kubernetes"}
    assert monitor["metadata"]["labels"]["release"] == "monitoring"


@pytest.mark.slow
def test_the_service_monitor_of_the_manual_scrapes_the_services_of_each_member_once():
    (values,) = map(yaml.safe_load, snippets("Dashboard and Kubernetes", ROOT / "docs" / "monitoring.md"))
    values["serviceMonitor"]["services"]["certSecret"] = "client"
    objects = rendered({**values, "name": "registry", "tls": {"existingSecret": "tls"}})
    probes, services = objects["ServiceMonitor", "registry"]["spec"]["endpoints"]
    keep, job, cluster = services.pop("relabelings")
    assert services == {
        "port": "http",
        "path": "/metrics/services",
        "interval": "30s",
        "params": {"required": ["payments"]},
        "authorization": {"credentials": {"name": "prometheus", "key": "token"}},
        "scheme": "https",
        "tlsConfig": {
            "serverName": "registry.registry.svc",
            "ca": {"secret": {"name": "tls", "key": "ca.crt"}},
            "cert": {"secret": {"name": "client", "key": "tls.crt"}},
            "keySecret": {"name": "client", "key": "tls.key"},
        },
    }
    members = objects["Service", keep["regex"]]["spec"]
    assert members["publishNotReadyAddresses"]
    assert services["port"] in [port["name"] for port in members["ports"]]
    assert (job["replacement"], cluster["replacement"]) == ("registry-services", "eu")
    assert probes["relabelings"] == [cluster]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"replica": 5}, "'replica' not allowed"),
        ({"replicas": 2}, "/replicas"),
        ({"name": "no"}, "/name"),
        ({"podLabels": {"app.kubernetes.io/name": "other"}}, "podLabels cannot set app.kubernetes.io/name"),
        ({"podLabels": {"pod-template-hash": ""}}, "podLabels cannot set pod-template-hash"),
        ({"podLabels": {"team": 1}}, "/podLabels/team"),
        ({"topologySpreadConstraints": [{"topologyKey": "rack"}]}, "maxSkew"),
        ({**EVERYTHING, "sync": {**SYNC, "externalServers": ["http://a"]}}, "applies to the members"),
        ({"serviceMonitor": {"services": {"enabled": True}}}, "requires serviceMonitor.enabled"),
        ({"serviceMonitor": SCRAPES_SERVICES, "tokens": {"access": "enforce"}}, "services.tokenSecret"),
        ({"serviceMonitor": {"services": {"required": ["a,b"]}}}, "/serviceMonitor/services/required"),
        ({"enabled": False}, "condition: artemis.enabled"),
        ({"settings": {"peers": "a=b:1"}}, "settings.peers: the chart manages this setting; see the value replicas"),
        ({"settings": {"secret_file": "a,b"}}, "see the value secretKeys"),
        ({"settings": {"backup_dir": "/backup"}}, "read-only root file system. Set backup.enabled"),
        ({"settings": {"backup_dir": "../database"}, "backup": {"enabled": True}}, "read-only root file system"),
        ({"settings": {"audit_file": "/var/log/audit"}}, "read-only root file system. Use -"),
        ({"settings": {"readers": 7}}, "requires resources.limits.memory of at least 2304Mi, not 2Gi"),
        ({"settings": {"readers": "1"}, "resources": {"limits": {"memory": 800_000_000}}}, "at least 768Mi"),
        ({"backup": {"existingClaim": "shared"}}, "requires backup.enabled"),
        ({"service": {"externalTrafficPolicy": "Local"}}, "requires service.type NodePort or LoadBalancer"),
        ({"dns": {"enabled": True}}, "dns.enabled requires dns.allowed"),
        ({"dns": {"enabled": True, "allowed": ["10.0.0.0/33"]}}, 'dns.allowed: "10.0.0.0/33" has a prefix longer'),
        ({"tokens": {"anonymousRead": ["10.0.0.1/8"]}}, "has host bits set"),
        ({"tls": {"existingSecret": "tls"}, "advertise": "http://$(POD_IP):8080"}, "advertise must begin with https"),
        ({"sync": {"enabled": True}}, "sync.enabled requires sync.cluster"),
        ({"sync": {"enabled": True, "cluster": "prod"}}, "requires sync.import.namespaces, sync.export.services"),
        ({"sync": {**SYNC, "cluster": "Prod 1"}}, "/sync/cluster"),
        ({"sync": {**SYNC, "export": {"services": ["Stock=Stock"]}}}, '"Stock=Stock" needs a name of up to 63 lower'),
    ],
)
def test_bad_values_are_named(values, error):
    assert error in refusal(template(values))


@pytest.mark.sample(1)
@pytest.mark.parametrize("limit", ["1280Mi", "1.25Gi", "2G", 1_342_177_280, "2e9", None])
def test_workers_that_fit_the_memory_limit_are_accepted(limit):
    succeeds(template({"settings": {"readers": 3}, "resources": {"limits": {"memory": limit}}}))


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"backup_dir": "/data/backups", "audit_file": "-"}, {"backup_dir": "backups"}])
def test_paths_on_the_data_volume_are_accepted(settings):
    succeeds(template({"settings": settings}))


@pytest.mark.slow
def test_the_chart_has_no_default_access_mode_and_passes_the_chosen_one():
    assert "tokens.access has no default" in refusal(template({"tokens": {"access": ""}}))
    assert "tokens.access has no default" in refusal(template({"tokens": {"access": None}}))
    for mode in ("warn", "enforce"):
        (container,) = pod_of(rendered({"tokens": {"access": mode}}))["containers"]
        assert {"name": "ARTEMIS_ACCESS", "value": mode} in container["env"]
    only_sync = {"sync": {**SYNC, "externalServers": ["http://registry:8080"]}, "tokens": {"access": ""}}
    assert THE_SYNC in rendered(only_sync)
