"""Reports the state of this node to systemd, for units with ``Type=notify`` (``sd_notify(3)``)."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress

logger = logging.getLogger(__name__)

INTERVAL_S = 1.0

# The status begins with one of these states and a colon. ``artemis member install`` waits for one of the first two.
READY = "ready"
WAITING = "not ready, waiting for other members"
NOT_READY = "not ready"


async def report(address: str, status: Callable[[], str]) -> None:
    """Send readiness, the text of ``status`` and watchdog pings to the socket ``address``.

    Runs until it is cancelled, and then reports that the node is stopping.
    """
    target = "\0" + address[1:] if address.startswith("@") else address
    reported, failing = "", False
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.setblocking(False)
        try:
            while True:
                text = status()
                news = "" if text == reported else f"READY=1\nSTATUS={text}\n"
                # Use an unconnected socket, and keep trying after errors: without pings the watchdog kills the node.
                try:
                    manager.sendto(f"{news}WATCHDOG=1".encode(), target)
                except OSError as exc:
                    if not failing:
                        logger.warning("cannot notify systemd: NOTIFY_SOCKET = %s: %s", address, exc.strerror)
                    failing = True
                else:
                    reported, failing = text, False
                await asyncio.sleep(INTERVAL_S)
        finally:
            with suppress(OSError):
                manager.sendto(b"STOPPING=1", target)
