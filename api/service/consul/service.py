"""Assembles the services behind Consul's API."""

from __future__ import annotations

from artemis.api.config.settings import HttpSettings
from artemis.api.service.consul.agents import AgentService
from artemis.api.service.consul.catalog import CatalogService
from artemis.api.service.consul.declarations import HostDeclarations
from artemis.api.service.consul.host_nodes import HostNodes
from artemis.api.service.consul.keys import ConsulKeys
from artemis.api.service.consul.nodes import NodeReads
from artemis.api.service.consul.pull_outs import PullOutReads
from artemis.api.service.consul.sessions import ConsulSessions
from artemis.api.service.consul.shared import SharedServices
from artemis.api.service.consul.store import RegistrationStore
from artemis.api.service.consul.txn import ConsulTransactions
from artemis.api.service.replicated_registry import ReplicatedRegistry


class ConsulServices:
    """One service for each part of Consul's API."""

    def __init__(self, node: ReplicatedRegistry, settings: HttpSettings, shared: SharedServices) -> None:
        store = RegistrationStore(node, shared, settings)
        self.nodes = NodeReads(node)
        self.pull_outs = PullOutReads(node)
        self.host_nodes = hosts = HostNodes(node)
        self.agents = AgentService(node, store, hosts, shared.registration.missed)
        self.declarations = HostDeclarations(node, store, hosts, settings.consul_trusted_proxies)
        self.catalog = CatalogService(node, store, hosts)
        self.keys = ConsulKeys(node, shared)
        self.sessions = ConsulSessions(node, shared, hosts)
        self.transactions = ConsulTransactions(node, shared, store, self.keys, self.catalog)
