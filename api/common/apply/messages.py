"""The request of ``artemis apply`` and its result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.common.apply.definitions import Objects, SetName
from artemis.api.common.keys.undoable import Undoable

WILL_APPLY_HEADER = "x-artemis-will-apply"
"""Marks the dry run with which an apply begins. It is refused like the apply, so it requires permission to write."""


class ApplyRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    set: SetName
    objects: Objects
    prune: bool = False
    prune_all: bool = False
    """Prune even if the definitions share no service and no key directory with the objects that the set owns."""
    adopt: bool = False
    dry_run: bool = False
    by: Annotated[str, Meta(max_length=200)] = ""
    reason: Annotated[str, Meta(max_length=1_000)] = ""
    variables: dict[str, Annotated[str, Meta(max_length=255)]] | UnsetType = UNSET
    """The variables that the client has resolved, by paths such as ``keys[0].value``."""
    force: bool | UnsetType = UNSET
    """Accept unknown groups in rules, and lift the refusals for tokens and issuers."""
    no_tokens: bool | UnsetType = UNSET
    """The files define nothing, but have an empty list of tokens, so they are meant for a set of tokens."""


class Problem(Struct, frozen=True):
    """Why nothing was applied, or a warning. ``path`` names a field of the request's objects, or is empty."""

    path: str
    message: str
    forbidden: bool = False


class FieldChange(Struct, frozen=True):
    """A changed field, with its old and new value as text. None stands for a missing or default value."""

    field: str
    old: str | None
    new: str | None


class Change(Struct):
    action: Literal["create", "update", "adopt", "delete"]
    object: str
    fields: Sequence[FieldChange] = ()
    path: str = ""
    applied: bool = False
    may_be_secret: bool = True
    """True if the cluster cannot tell whether the old values came from variables."""
    needs_all: bool = False
    """It must be requested together with all other definitions of the set."""
    successor: str | None = None
    """For the deletion of a token: the token that admits the same clients, so that this is only a new name."""


class KeyDeletion(Struct):
    """The revision at which an apply has deleted keys."""

    revision: int
    undoable: Undoable


class ApplyResult(Struct, kw_only=True):
    succeeded: bool = True
    """False if there are ``problems``, so that nothing was changed, or if a prune has ``spared`` something."""
    problems: list[Problem] = []
    warnings: list[Problem] = []
    changes: list[Change] = []
    unchanged: int = 0
    unpruned: list[str] = []
    """Objects of the set that have no definition any more."""
    spared: list[str] = []
    """The tokens and issuers that a prune has left, because the caller is an admin only through them."""
    doubts: list[str] = []
    """Reasons to have the deletions confirmed."""
    may_apply: bool = True
    """False if the caller of a dry run lacks a permission that the apply requires. A warning names the first."""
    cluster: str | None = None
    """The name of the cluster, if the request has named one. It shows that the node has compared them."""
    more: bool = False
    """The apply is not finished, usually because the transaction was full. Repeat the request."""
    replayed: bool = False
    """Whether an earlier attempt with this request id was applied. ``changes`` then lists only the remaining
    changes."""
    key_deletion: KeyDeletion | UnsetType = UNSET
