"""``python replay.py DATA_DIR NODE_ID`` replays a copy of a member's log with the version of this interpreter.

It prints the state digest after each entry, the names of all commands, and a hash of the final snapshot, as JSON.
"""

import hashlib
import json
import random
import shutil
import sys
import tempfile
from pathlib import Path

from artemis import snapshot
from artemis.consensus.storage.disk import FileDisk
from artemis.consensus.storage.restore import read_survivor
from artemis.registry import Registry


def main(data_dir, node_id):
    digests, commands = [], set()
    apply = Registry.apply

    def recording(registry, index, entry):
        outcomes = apply(registry, index, entry)
        digests.append((index, registry.state_digest()))
        commands.update(type(proposal.command).__name__ for proposal in entry.proposals)
        return outcomes

    Registry.apply = recording
    with tempfile.TemporaryDirectory() as directory:
        disk = FileDisk(shutil.copytree(data_dir, Path(directory) / node_id))
        registry = read_survivor(disk, node_id=node_id, cluster="artemis", rng=random.Random(0), wall_ms=0)
    encoded = b"".join(snapshot.encode(registry.freeze()))
    state = hashlib.sha256(encoded).hexdigest()
    json.dump({"digests": digests, "commands": sorted(commands), "state": state}, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
