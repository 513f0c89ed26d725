"""Names are imported from the modules that define them, and the client is closed at exit."""

from programs import NAME, NODES, instance

from artemis.client import ArtemisClient
from artemis.client.balancer import STRATEGIES
from artemis.client.coordination.key_watch import KeyView
from artemis.client.exits import close_at_exit
from artemis.client.policy import RetryPolicy
from artemis.client.registrations import RegistrationView
from artemis.client.views import ServiceView

client = ArtemisClient(NODES, policy=RetryPolicy())
close_at_exit(client)
print(isinstance(client.register(instance("a")), RegistrationView), STRATEGIES[0])
print(isinstance(client.follow(NAME), ServiceView), isinstance(client.keys.follow(NAME), KeyView))

# Result since 0.4.0:
# True round-robin
# True True
# [exit 0]
