"""The locks of threads that have ended are free after the exit, whether or not the client was closed."""

import threading
from concurrent.futures import ThreadPoolExecutor

from programs import NAME, NODES

from artemis.client import ArtemisClient

threading.Thread(target=threading.Event().wait, daemon=True).start()
forgotten = ArtemisClient(NODES)
with ArtemisClient(NODES) as closed, ThreadPoolExecutor(1) as pool:
    pool.submit(closed.lock(f"{NAME}/closed", ttl_ms=60_000).acquire).result()
    pool.submit(forgotten.lock(f"{NAME}/forgotten", ttl_ms=60_000).acquire).result()

# Result:
# [exit 0]
