"""Neither the end of a block nor ``close`` frees a lock under the work of another thread."""

import threading

from programs import NAME, NODES, is_taken

from artemis.client import ArtemisClient


def work():
    lock.acquire()
    working.set()
    finish.wait()
    lock.release()


working = threading.Event()
finish = threading.Event()
with ArtemisClient(NODES) as observer:
    with ArtemisClient(NODES) as client, client.lock(NAME) as lock:
        lock.release()
        threading.Thread(target=work).start()
        working.wait()
    print("taken:", is_taken(observer))
finish.set()

# Result:
# taken: True
# [exit 0]
