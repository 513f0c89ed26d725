"""An application changes its status without waiting for the registry, as ``artemis run --primary`` does, and exits."""

import os

from artemis.client import ArtemisClient, Instance

with ArtemisClient([os.environ["ARTEMIS_SERVERS"]]) as client:
    for status in "starting", "up":
        instance = Instance(service_id=os.environ["NAME"], instance_id="a", url="http://127.0.0.1/", status=status)
        print(status, client.register(instance, ttl_ms=120_000, wait=False).wait(60))

# Result:
# starting True
# up True
# [exit 0]
