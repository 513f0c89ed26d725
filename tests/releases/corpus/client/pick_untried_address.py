"""A retry loop excludes the addresses that it has tried."""

from programs import NAME, NODES, instance

from artemis.client import ArtemisClient

with ArtemisClient(NODES) as client:
    client.register(instance("a"))
    print(client.follow(NAME).pick_untried(None, "random", {"http://a.test"}))

# Result since 0.5.0:
# None
# [exit 0]
