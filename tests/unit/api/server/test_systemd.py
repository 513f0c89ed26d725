"""Notifications to systemd."""

import asyncio
import socket

from artemis.api.server import systemd


def test_notifications_resume_after_an_error(tmp_path, monkeypatch, caplog):
    async def run():
        task = asyncio.create_task(systemd.report("notify", lambda: "ready"))
        await asyncio.sleep(0)
        assert "NOTIFY_SOCKET" in caplog.text
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind("notify")
            manager.setblocking(False)
            message = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(manager, 100), 10)
        task.cancel()
        assert message == b"READY=1\nSTATUS=ready\nWATCHDOG=1"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(systemd, "INTERVAL_S", 0.01)
    asyncio.run(run())
