"""A library lets gevent patch the standard library after the client has started its threads."""

import os
import sys

from programs import NAME, NODES, instance, until

from artemis.client import ArtemisClient

sys.path.append(os.environ["TEST_PACKAGES"])
with ArtemisClient(NODES) as client:
    registration = client.register(instance("a"), ttl_ms=3000)
    view = client.follow(NAME)

    from gevent import monkey, spawn

    monkey.patch_all(thread=False, select=False)  # what ``import grequests`` does
    print(len(spawn(client.lookup, NAME).get().instances))
    client.register(instance("b"))
    renewed = registration.last_renewed
    until(lambda: len(view.instances) == 2 and registration.last_renewed > renewed + 0.1)
    with client.lock(NAME) as lock:
        print(lock.held)

# Result:
# 1
# True
# [exit 0]
