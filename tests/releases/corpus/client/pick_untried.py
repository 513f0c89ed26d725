"""A retry loop excludes the instances that it has tried, by their keys."""

from programs import NAME, NODES, instance

from artemis.client import ArtemisClient

with ArtemisClient(NODES) as client:
    client.register(instance("a"))
    view = client.follow(NAME)
    print("none is left:", view.pick_untried(None, "round-robin", {view.pick().key}) is None)

# Result since 0.3.0:
# none is left: True
# [exit 0]
