"""Clients and instances from the environment: the variables and defaults of the command line."""

import os
import socket

import httpx
import pytest
import trustme

from artemis.catalog.worker_ids import configured_id
from artemis.client import ArtemisClient, AsyncArtemisClient, InvalidInput
from tests.support.client_tls import server_side
from tests.support.fake_cluster import FakeCluster
from tests.support.socket_cluster import serving

HOST = socket.gethostname()


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    """Sets variables, named without their prefix, in an otherwise clean environment."""
    monkeypatch.chdir(tmp_path)

    def set_variables(**values):
        for name, value in values.items():
            monkeypatch.setenv(f"ARTEMIS_{name}", value)

    return set_variables


def sent_token(client, cluster):
    client.lookup("orders")
    return cluster.requests[-1].headers.get("authorization")


@pytest.mark.parametrize(
    ("servers", "urls"),
    [
        ("", ["http://127.0.0.1:8080"]),
        ("127.0.0.1:8081", ["http://127.0.0.1:8081"]),
        (" n1, n2:1 https://n3/registry/,\r\n", ["http://n1:8080", "http://n2:1", "https://n3/registry/"]),
        ("[::1],[::1]:2", ["http://[::1]:8080", "http://[::1]:2"]),
    ],
)
def test_servers_have_the_syntax_of_the_command_line(environment, servers, urls):
    environment(SERVERS=servers)
    assert AsyncArtemisClient.from_env()._configured_urls == urls


def test_the_constructor_takes_host_and_port_and_keeps_a_comma_in_a_password():
    urls = AsyncArtemisClient(["127.0.0.1:8081", "http://ann:a,b@n2"])._configured_urls
    assert urls == ["http://127.0.0.1:8081", "http://ann:a,b@n2"]


def test_a_certificate_authority_implies_https(environment):
    authority = trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    cluster = FakeCluster()
    with serving(cluster, tls=server_side(authority)) as address:
        environment(SERVERS=address.removeprefix("https://"), CACERT="ca.pem", TOKEN="secret\r\n")
        with ArtemisClient.from_env() as client:
            assert sent_token(client, cluster) == "Bearer secret"


@pytest.mark.parametrize(
    ("arguments", "expected"), [({}, "Bearer in-file"), ({"token": "given"}, "Bearer given"), ({"token": None}, None)]
)
def test_an_argument_overrides_the_token_file_which_overrides_the_token(environment, tmp_path, arguments, expected):
    (tmp_path / "token").write_text("in-file")
    environment(TOKEN="in-variable", TOKEN_FILE="token")
    cluster = FakeCluster()
    with ArtemisClient.from_env(transport=httpx.MockTransport(cluster.handle), **arguments) as client:
        assert sent_token(client, cluster) == expected


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"SERVERS": "n1:port"}, "ARTEMIS_SERVERS: .*n1:port"),
        ({"SERVERS": " , "}, "ARTEMIS_SERVERS: must contain"),
        ({"SERVERS": "ftp://n1"}, "ARTEMIS_SERVERS: .*ftp"),
        ({"TOKEN": '"secret"'}, "ARTEMIS_TOKEN: has spaces, quotes"),
        ({"TOKEN": " "}, "ARTEMIS_TOKEN: is empty"),
        ({"TOKEN_FILE": "missing"}, "ARTEMIS_TOKEN_FILE: missing: cannot be read"),
        ({"TOKEN_FILE": "/dev/zero"}, "ARTEMIS_TOKEN_FILE: /dev/zero: has more than 20480 bytes"),
        ({"SERVERS": "n1", "CACERT": "missing"}, "ARTEMIS_CACERT: missing: No such file"),
        ({"SERVERS": "n1", "CERT": "missing"}, "ARTEMIS_CERT: missing: No such file"),
        ({"KEY": "key.pem"}, "ARTEMIS_KEY: requires ARTEMIS_CERT"),
        ({"SERVER": "n1"}, "ARTEMIS_SERVER: .*Did you mean ARTEMIS_SERVERS"),
        ({"CA_CERT": "ca.pem"}, "ARTEMIS_CA_CERT: .*Did you mean ARTEMIS_CACERT"),
    ],
)
def test_a_wrong_variable_is_named(environment, variables, message):
    environment(**variables)
    with pytest.raises(InvalidInput, match=f"^{message}") as caught:
        ArtemisClient.from_env()
    assert "secret" not in str(caught.value)


def test_a_wrong_argument_is_not_blamed_on_a_variable():
    with pytest.raises(InvalidInput, match=r"^token_file: missing"):
        ArtemisClient.from_env(token_file="missing")


def test_the_variables_of_kubernetes_and_of_a_lock_are_no_misspellings(environment):
    environment(SERVER_PORT="tcp://n1:1", SERVICE_HOST="n1", PORT="tcp://n1:1", LOCK_TOKEN="1", OLD_TOKEN="1")
    assert AsyncArtemisClient.from_env()._configured_urls == ["http://127.0.0.1:8080"]


def test_a_token_file_is_read_again_and_an_unusable_one_keeps_the_token(tmp_path, monkeypatch, caplog):
    path = tmp_path / "token"
    path.write_bytes(b"\xef\xbb\xbffirst\r\n")
    cluster = FakeCluster()
    with ArtemisClient(["n1"], token_file="token", transport=httpx.MockTransport(cluster.handle)) as client:
        monkeypatch.chdir("/")
        assert sent_token(client, cluster) == "Bearer first"
        path.write_text("")
        assert sent_token(client, cluster) == "Bearer first"
        path.unlink()
        assert sent_token(client, cluster) == "Bearer first"
        path.write_text("other")
        assert sent_token(client, cluster) == "Bearer other"
    assert caplog.text.count("the previous token stays in use") == 1


def test_a_pipe_is_read_once(caplog):
    reader, writer = os.pipe()
    os.write(writer, b"secret\n")
    os.close(writer)
    cluster = FakeCluster()
    with ArtemisClient(["n1"], token_file=f"/dev/fd/{reader}", transport=httpx.MockTransport(cluster.handle)) as client:
        assert sent_token(client, cluster) == "Bearer secret"
    os.close(reader)
    assert "token" not in caplog.text


def local_instance(*arguments, **fields):
    return AsyncArtemisClient.from_env().local_instance(*arguments, **fields)


def test_service_id_and_port_are_enough(environment):
    environment(REGION="eu", ZONE="a")
    instance = local_instance("orders", 8000)
    assert (instance.instance_id, instance.ip, instance.port) == (f"{HOST}-8000", "127.0.0.1", 8000)
    assert (instance.url, instance.status) == ("http://127.0.0.1:8000/", "up")
    assert (instance.region_id, instance.zone_id) == ("eu", "a")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"port": 1, "ip": "[::1]"}, ("::1", 1, "http://[::1]:1/")),
        ({"port": 1, "protocol": "https"}, ("127.0.0.1", 1, "https://127.0.0.1:1/")),
        ({"url": "http://10.0.0.7:2/shop"}, ("10.0.0.7", 2, "http://10.0.0.7:2/shop")),
        ({"url": "https://orders.test/"}, ("", 0, "https://orders.test/")),
    ],
)
def test_address_fields_complete_each_other(fields, expected):
    instance = local_instance("orders", **fields)
    assert (instance.ip, instance.port, instance.url) == expected


def test_a_process_without_a_port_is_covered_by_a_pull_out_of_its_host_name():
    instance = local_instance("beat")
    assert (instance.instance_id, configured_id(instance)) == (f"{HOST}-{os.getpid()}", HOST.lower())


def test_the_address_is_found_while_the_names_of_nodes_do_not_resolve(environment, monkeypatch):
    def resolve(host, port, **options):
        if host == HOST:
            return getaddrinfo(own_address, port, **options)
        if host == "gone.test":
            raise socket.gaierror("no such name")
        return getaddrinfo(host, port, **options)

    getaddrinfo = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    environment(SERVERS="gone.test,127.0.0.1")
    assert local_instance("orders", 1).ip == "127.0.0.1"
    environment(SERVERS="gone.test")
    own_address = "192.0.2.7"
    assert local_instance("orders", 1).ip == own_address
    own_address = "127.0.1.1"
    assert local_instance("scheduler").url == f"process://{HOST}/"
    with pytest.raises(InvalidInput, match=r"^ip: is required"):
        local_instance("orders", 1)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("port", "8000"),
        ("port", 0),
        ("port", 65_536),
        ("port", True),
        ("zone", "a"),
        ("ip", "10.0.0.7:80"),
        ("url", "http://[a/"),
        ("instance_id", " "),
        ("metadata", {"weight": 2}),
    ],
)
def test_a_wrong_field_is_named(field, value):
    with pytest.raises(InvalidInput) as caught:
        local_instance("orders", **{"port": 1, field: value})
    assert caught.value.field == field
