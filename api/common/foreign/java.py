"""The metadata keys that clients of the Java and Rust servers send, and the mark of the bridge's copies."""

from __future__ import annotations

COPY_PROTOCOL = "copy"
"""The ``ForeignRegistration.protocol`` of a *copy*: an instance that the bridge mirrors from the Java or Rust server.

Clients of those servers register only when a heartbeat fails. An application that has moved to this cluster must
therefore not be able to renew its copy: it would never register, and would disappear with the copy. Only conditional
renewals, which the bridge sends, renew a copy.
"""

TTL_METADATA = "lease_ttl_ms"
JAVA_REGISTRY_METADATA = "java_registry"
