"""New calls use the new token at once, so that revoking the old one interrupts nothing."""

# Node flags: --access=enforce

import os
import time
from pathlib import Path

from programs import NAME, NODES, instance, new_token, until

from artemis.client import ArtemisClient

Path("token").write_text(new_token("old", NAME))
with ArtemisClient(NODES, token_file="token") as client:
    registration = client.register(instance("a"), ttl_ms=3000)
    Path("token").write_text(os.environ["ARTEMIS_TOKEN"])
    client.request("/api/tokens/delete", body={"id": f"{NAME}-old"})
    revoked_at = time.monotonic()
    until(lambda: registration.last_renewed > revoked_at)
    print(registration.state)

# Result:
# active
# [exit 0]
