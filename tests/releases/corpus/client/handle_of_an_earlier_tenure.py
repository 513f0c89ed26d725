"""A worker keeps the handle of a block that has ended, and writes with it later."""

from programs import NAME, NODES

from artemis.client import ArtemisClient, LockLost

with ArtemisClient(NODES) as client:
    lock = client.lock(NAME)
    with lock as first:
        pass
    with lock:
        try:
            client.keys.put(NAME, "outdated", lock=first)
        except LockLost:
            print("refused")

# Result:
# refused
# [exit 0]
