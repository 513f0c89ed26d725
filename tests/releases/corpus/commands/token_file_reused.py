"""A start script writes the token of its next service into the same file."""

# Node flags: --access=enforce

import os
import subprocess
import time
from pathlib import Path

from programs import NAME, NODES, new_token, until

from artemis.client import ArtemisClient

Path("token").write_text(new_token("first", NAME))
second = new_token("second", "other")
command = ["artemis", "run", NAME, "--token-file=token", "--url=tcp://a.test/", "--ttl=2s", "--drain=0", "--", "cat"]
with (
    ArtemisClient(NODES, token=os.environ["ARTEMIS_TOKEN"]) as client,
    subprocess.Popen(command, stdin=subprocess.PIPE) as service,
):
    until(lambda: client.lookup(NAME).instances or service.poll())
    Path("token").write_text(second)
    time.sleep(3)  # more than the TTL
    print("listed:", bool(client.lookup(NAME).instances))

# Result:
# listed: True
# [exit 0]
