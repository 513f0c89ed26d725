"""Reports the state of this node to systemd, for units with ``Type=notify`` (``sd_notify(3)``)."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress

logger = logging.getLogger(__name__)

INTERVAL_S = 1.0


async def report(address: str, status: Callable[[], str]) -> None:
    """Send readiness, the text of ``status`` and watchdog pings to the socket ``address``.

    Runs until it is cancelled, and then reports that the node is stopping.
    """
    last_sent = ""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.setblocking(False)
        try:
            manager.connect("\0" + address[1:] if address.startswith("@") else address)
            while True:
                text = status()
                news = "" if text == last_sent else f"READY=1\nSTATUS={text}\n"
                with suppress(BlockingIOError):  # its queue is full: the next message says it again
                    manager.send(f"{news}WATCHDOG=1".encode())
                    last_sent = text
                await asyncio.sleep(INTERVAL_S)
        except OSError as exc:
            logger.warning("cannot notify systemd: NOTIFY_SOCKET = %s: %s", address, exc.strerror)
        finally:
            with suppress(OSError):
                manager.send(b"STOPPING=1")
