"""Which actions the console offers to a viewer. The API still decides about each request."""

from __future__ import annotations

from collections.abc import Mapping

from artemis.api.common.errors import Unauthenticated
from artemis.api.console.live import VIEW_PAGES
from artemis.api.service import operations
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.guard import DENIALS, authorize_operation
from artemis.api.service.access.principal import ClientCredentials
from artemis.api.service.coordination import operations as coordination
from artemis.api.service.coordination.locks import authorize_revocation
from artemis.api.service.operations import Operation

OPERATIONS: Mapping[str, Operation] = {
    "view": VIEW_PAGES,
    "view-keys": coordination.LIST_KEYS,
    "view-locks": coordination.LIST_LOCKS,
    "view-tokens": operations.LIST_TOKENS,
    "pull-out": operations.PULL_OUT,
    "bring-back": operations.BRING_BACK,
    "unregister": operations.UNREGISTER,
    "dismiss": operations.DISMISS_LOSSES,
    "release": operations.RELEASE_RULE,
    "canary": operations.SET_RULE,
    "promote": operations.PROMOTE_GROUP,
    "roll-back": operations.ROLL_BACK_RULE,
    "delete-rule": operations.DELETE_RULE,
    "probe": operations.RUN_CHECKS,
    "new-token": operations.CREATE_TOKEN,
    "revoke-token": operations.DELETE_TOKEN,
    "lead": operations.CHANGE_MEMBERS,
    "enable-primary": coordination.ENABLE_PRIMARY,
    "disable-primary": coordination.DISABLE_PRIMARY,
    "move-primary": coordination.MOVE_PRIMARY,
    "revoke": coordination.REVOKE_LOCK,
    "release-lock": coordination.CLOSE_SESSION,
    "edit-key": coordination.PUT_KEY,
    "delete-key": coordination.DELETE_KEYS,
    "key-version": coordination.PUT_KEY,
    "restore-keys": coordination.RESTORE_KEYS,
}
"""The operation of the API behind each action of the console."""


class Permissions:
    """Asks the authorizer of the API what one viewer could do, while one page is rendered."""

    def __init__(self, authorizer: Authorizer, credentials: ClientCredentials) -> None:
        self._authorizer = authorizer
        self._credentials = credentials
        self._decided: dict[tuple[str, str | None], bool] = {}
        """The rows of a list often ask the same."""

    def allow(self, action: str, name: str | None) -> bool:
        if (action, name) not in self._decided:
            try:
                self._decided[action, name] = self._decide(OPERATIONS[action], name)
            except Unauthenticated:
                self._decided[action, name] = True  # the viewer has no token, and the action leads to the login
            except DENIALS:
                self._decided[action, name] = False
        return self._decided[action, name]

    def allow_new_key(self, prefix: str) -> bool:
        """Whether the viewer could write some key that begins with ``prefix``."""
        if not self.allow("edit-key", None):
            return False
        if prefix and self.allow("edit-key", prefix):
            return True
        authorizer = self._authorizer.without_log()
        try:
            principal = authorize_operation(authorizer, coordination.PUT_KEY, self._credentials, "console")
        except Unauthenticated:
            return True
        return any(each.startswith(prefix) for each in authorizer.visible_prefixes(principal, "write-keys"))

    def _decide(self, operation: Operation, name: str | None) -> bool:
        """Make the checks of the guard, and then of the service layer. Most of them raise one of ``DENIALS``."""
        authorizer = self._authorizer.without_log()
        principal = authorize_operation(authorizer, operation, self._credentials, operation.name)
        if not name:
            if operation.per_service:
                authorizer.require_all_services(principal, operation.name)
        elif operation.per_service:
            authorizer.require_service(principal, name)
        elif operation.permission == "register":
            return authorizer.service_denial(principal, name) is None
        elif operation.permission == "write-keys":
            return authorizer.prefix_denial(principal, "write-keys", name) is None
        elif operation is coordination.REVOKE_LOCK:
            authorize_revocation(authorizer, principal, name)
        return True
