"""The program that ``artemis lock`` and ``artemis run --primary`` wrap: ``python lock_work.py TTL_S``.

It knows nothing of its lock and often ignores SIGTERM, so only its wrapper keeps it from working beside a successor. It
uses the lines of ``lock_contender``, where ``held`` now means that it was working, and one more:

    struck TOKEN          reply: ``yes`` while its wrapper suffers a fault. It then works on, for up to three TTLs
"""

import os
import random
import signal
import sys
import time

STEP_S = 0.02


def ask(request: str) -> str:
    os.write(1, f"{request}\n".encode())
    return sys.stdin.readline().strip() or sys.exit(0)


def main() -> None:
    token = os.environ["ARTEMIS_LOCK_TOKEN"]
    if random.random() < 0.75:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    began = time.monotonic()
    done_at = began + random.uniform(0.2, 1.5)
    while (now := time.monotonic()) < began + 3 * float(sys.argv[1]):
        os.write(1, f"held {token} {now:.9f}\n".encode())
        if ask(f"struck {token}") != "yes" and now > done_at:
            return
        time.sleep(STEP_S)


if __name__ == "__main__":
    main()
