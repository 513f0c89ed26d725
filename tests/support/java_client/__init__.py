"""An asyncio model of the Java SDK, light enough to run a thousand clients in one process.

Behavior and timing follow these sections of ``java-client-and-push.md``: the address list (7.1), registration through a
failed heartbeat (7.2), subscriptions and pushes (7.3), error handling (4), and settings (6). The model keeps the SDK's
weaknesses: it may pick a dead node again, sees no pong while its receiving thread registers instances, and does not
detect a missed push.
"""

from tests.support.java_client.discovery import DiscoveryClient
from tests.support.java_client.observed import Observed
from tests.support.java_client.registry import RegistryClient
from tests.support.java_client.settings import JavaSettings, java1, java2

__all__ = ["DiscoveryClient", "JavaSettings", "Observed", "RegistryClient", "java1", "java2"]
