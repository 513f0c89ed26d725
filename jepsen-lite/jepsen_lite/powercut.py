"""Power cuts of all nodes under load: every acknowledged write is there when the power is back.

Each round writes to all nodes, kills them with SIGKILL, copies each disk image before anything more is synced, restarts
the nodes on the copies, and does a linearizable read on each. Unlike SIGKILL alone, this discards the page cache, so it
reveals writes that a node acknowledged before its fdatasync returned.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from jepsen_lite.checker import Result
from jepsen_lite.cluster import Cluster
from jepsen_lite.images import IMAGE_BYTES, Canaries, Image, ImageError, copy_all
from jepsen_lite.load import READ_S, Writes, read_all, writing
from jepsen_lite.process import ClusterError

SERVICE_ID = "power-cut"
WRITERS_PER_NODE = 4
ACKNOWLEDGED = (150, 400)
"""Range for the number of acknowledged writes before each power cut."""


class ImageCluster(Cluster):
    """A cluster whose nodes have their data on images of their own, mounted while the context is open."""

    def __init__(self, directory: Path, *, image_bytes: int = IMAGE_BYTES, **options: Any) -> None:
        super().__init__(directory, **options)
        self._image_bytes = image_bytes
        self.images: dict[str, Image] = {}

    def restart(self, node: str, *once: str) -> None:
        if node not in self.images:
            image = Image(self.directory / f"{node}.img", self.directory / node, size_bytes=self._image_bytes)
            self.images[node] = image
            image.make()
            image.mount()
        super().restart(node, *once)

    def forget(self, node: str) -> int | None:
        code = super().forget(node)
        self.images.pop(node).remove()
        return code

    def data_dir(self, node: str) -> Path:
        return self.directory / node / "data"

    def cut(self) -> Canaries:
        """Simulate a power cut: kill all nodes and discard their unsynced data. Raises ``ImageError``."""
        canaries = Canaries(self.images)
        canaries.write()
        self.kill(*self.ids)
        copy_all(list(self.images.values()))
        for image in self.images.values():
            image.swap()
        return canaries

    def close(self) -> None:
        super().close()
        for image in self.images.values():
            image.remove()


class Verdict(NamedTuple):
    """``text`` says what is wrong; empty when valid."""

    result: Result
    text: str = ""


def powercut(cluster: ImageCluster, rounds: int, seed: int, say: Callable[[str], None] = print) -> Verdict:
    """Cut the power ``rounds`` times on a started cluster. The rounds share their data: nothing is ever forgotten."""
    rng = random.Random(seed)
    writes = Writes(SERVICE_ID)
    for number in range(1, rounds + 1):
        count = rng.randint(*ACKNOWLEDGED)
        try:
            canaries = asyncio.run(_load_and_cut(cluster, writes, count, rng.uniform(0, 0.1)))
            faults = canaries.faults()
        except (ImageError, TimeoutError) as exc:
            return Verdict("inconclusive", f"round {number}: {exc}")
        if faults:
            return Verdict("inconclusive", f"round {number}: {'; '.join(faults)}")
        try:
            cluster.heal()
        except ClusterError as exc:
            # A node must be able to start after losing only unsynced data.
            return Verdict("invalid", f"round {number}: not up again after the cut: {exc}")
        wrong = asyncio.run(differences(cluster, writes))
        if wrong:
            return Verdict("invalid", f"round {number}: {'; '.join(wrong)}")
        say(f"round {number}: {len(writes.acknowledged)} acknowledged in all, every one on every node after the cut")
    return Verdict("valid")


async def _load_and_cut(cluster: ImageCluster, writes: Writes, count: int, more_s: float) -> Canaries:
    """Cut the power after ``count`` acknowledged writes. Raises ``TimeoutError`` if they take too long."""
    async with writing(cluster, writes, cluster.ids * WRITERS_PER_NODE):
        await writes.more(count)
        await asyncio.sleep(more_s)  # random delay, so that the cut does not always follow an acknowledgement
        canaries = await asyncio.to_thread(cluster.cut)
        writes.stopped = True
    return canaries


async def differences(cluster: Cluster, writes: Writes) -> list[str]:
    """Describe the acknowledged writes that each node lacks, and the refused or never sent writes that it has."""
    found = []
    for node in cluster.ids:
        ids = await read_all(cluster, node, writes.service)
        if ids is None:
            found.append(f"{node} answered no linearizable read within {READ_S:g} s")
            continue
        if lost := writes.acknowledged - ids:
            found.append(f"{node} lost {len(lost)} of {len(writes.acknowledged)} acknowledged: {sorted(lost)[:5]}")
        if refused := ids & writes.by_outcome["fail"]:
            found.append(f"{node} has {len(refused)} that were refused for certain: {sorted(refused)[:5]}")
        if unknown := ids - writes.all:
            found.append(f"{node} has {len(unknown)} that nobody wrote: {sorted(unknown)[:5]}")
    return found
