"""An in-process application that enforces tokens and records its audit lines."""

from __future__ import annotations

from tests.support.access import Site
from tests.support.coordination import Caller


class Lines(list):
    """An audit log in memory."""

    dropped = 0

    def check(self):
        pass

    def write(self, operation, outcome, fields):
        self.append({"operation": operation, "outcome": outcome, **fields})


class Secured:
    def __init__(self, mode="enforce", **settings):
        self.audit = Lines()
        self.site = Site(mode, audit=self.audit, **settings)
        self.admin = Caller(self.site.app, self.site.token("admin"))

    def caller(self, name, right="none", **prefixes):
        return Caller(
            self.site.app, self.admin.post("tokens/create", id=name, right=right, force=True, **prefixes)["token"]
        )
