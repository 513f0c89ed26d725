"""The cluster for which the manual's recipes are written: that of ``artemis tls init``, with TLS and tokens."""

import contextlib
import io
import re
import shlex
import ssl
import subprocess
from functools import cached_property, partial

import httpx
import orjson

from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient
from jepsen_lite.cluster import HOST, Address, Cluster
from jepsen_lite.waiting import until
from tests.support import recipe_tokens
from tests.support.paths import ROOT

MEMBER = re.compile(r"10\.0\.0\.([123])(:|, port_value: |\n +port: )8443")
"""The address of a member in the manual, also where host and port are separate settings."""
CA_FILE = re.compile(r"(?<![\w/])(?:/etc/[\w.]+/|\$PWD/)?ca\.pem")
"""The copy of the CA that a recipe names."""


def tls_init(directory, members):
    """Create the directory of a cluster whose ``members`` are ``host:port`` by node id."""
    with contextlib.redirect_stdout(io.StringIO()):
        assert tools.main(["tls", "init", str(directory), *(f"{name}={at}" for name, at in members.items())]) == 0


def with_ca_file(recipe, ca_file):
    return CA_FILE.sub(str(ca_file), recipe)


def java_options(ca_file):
    """Run the manual's ``keytool`` on a truststore beside ``ca_file``, and return the JVM's options to use that."""
    store = ca_file.with_name("truststore")
    if not store.exists():
        command = with_ca_file(recipe_tokens.command_line("integrations.md", "keytool "), ca_file)
        assert " -cacerts " in command, "the truststore of the machine must not change"
        subprocess.run(shlex.split(command.replace("-cacerts", f"-keystore {store}")), check=True, timeout=120)
    return [f"-Djavax.net.ssl.trustStore={store}", "-Djavax.net.ssl.trustStorePassword=changeit"]


class TlsAddress(Address):
    @property
    def url(self):
        return f"https://{HOST}:{self.http_port}"


class StandardCluster(Cluster):
    """Its members start from their ``member.toml``. Flags give them free ports, because they share a machine."""

    def __init__(self, directory, **options):
        self.home = directory / "cluster"
        self.ca_file = self.home / "ca.pem"
        super().__init__(directory, **options)
        self.addresses = {
            node: TlsAddress(http_port=each.http_port, raft_port=each.raft_port)
            for node, each in self.addresses.items()
        }
        tls_init(self.home, {node: f"{HOST}:{each.http_port}" for node, each in self.addresses.items()})
        self.ca_pem = self.ca_file.read_text()
        self.tls = ssl.create_default_context(cafile=self.ca_file)
        self._tokens = {}

    def command_of(self, node):
        return [*super().command_of(node), f"--config={self.home / node / 'member.toml'}"]

    def location_flags(self, node):
        return super().location_flags(node) | {"--advertise": f"https://{HOST}:{self.addresses[node].http_port}"}

    @property
    def urls(self):
        return [address.url for address in self.addresses.values()]

    @cached_property
    def admin_token(self):
        """A token that all members accept."""
        return self._known(
            orjson.loads(self.manage("/api/tokens/create", {"id": "operator", "right": "admin"}))["token"]
        )

    def _known(self, token):
        def accepts(node):
            response = self._fetch(node, "GET", "/api/whoami", None, 10, authorization=f"Bearer {token}")
            return response is not None and response[0] == 200

        for node in self.running():
            until(partial(accepts, node), f"{node} knows a new token")
        return token

    @property
    def variables(self):
        """The environment of an operator's commands."""
        servers = ",".join(self.urls)
        return {"ARTEMIS_SERVERS": servers, "ARTEMIS_CACERT": str(self.ca_file), "ARTEMIS_TOKEN": self.admin_token}

    def consul_variables(self, token):
        """The environment that the manual gives Consul's own programs."""
        (line,) = set(re.findall(r"^export (CONSUL_HTTP_ADDR=.*)$", (ROOT / "docs/consul.md").read_text("utf-8"), re.M))
        variables = dict(each.split("=") for each in self.adapt(line).split())
        return variables | {"CONSUL_HTTP_TOKEN": token, "CHECKPOINT_DISABLE": "1"}

    def log_in(self, monkeypatch):
        """Let the commands in this process act as the operator."""
        for name, value in self.variables.items():
            monkeypatch.setenv(name, value)

    def client(self):
        return ArtemisClient(self.urls, token=self.admin_token, verify=self.tls)

    def http(self, path=""):
        """An HTTP client with the operator's token, for the first member."""
        headers = {"connection": "close", "x-consul-token": self.admin_token}
        return httpx.Client(base_url=self.urls[0] + path, verify=self.tls, headers=headers, timeout=30, trust_env=False)

    def token(self, command):
        """The secret of the token that this command creates. Each command runs only once."""
        if command not in self._tokens:
            self._tokens[command] = self._known(recipe_tokens.create(self.variables, command))
        return self._tokens[command]

    @cached_property
    def reader_token_file(self):
        """A file with the manual's token for programs that only read."""
        path = self.directory / "reader.token"
        path.write_text(self.token(recipe_tokens.recipe("integrations.md", "proxy")))
        return path

    def adapt(self, recipe):
        """Put this cluster's addresses, CA and token for reading into a recipe.

        A cluster of one stands for all three members.
        """
        ports = [address.http_port for address in self.addresses.values()]
        recipe = MEMBER.sub(lambda found: f"{HOST}{found[2]}{ports[(int(found[1]) - 1) % len(ports)]}", recipe)
        recipe = re.sub(r"\bTOKEN\b", lambda _: self.reader_token_file.read_text(), recipe)
        recipe = re.sub(r"(?<=credentials_file: )token\b", lambda _: str(self.reader_token_file), recipe)
        return with_ca_file(recipe, self.ca_file)
