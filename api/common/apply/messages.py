"""The request of ``artemis apply`` and its result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.common.apply.definitions import Objects, SetName
from artemis.api.common.keys.undoable import Undoable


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
    """Discard the staged weights of the rules that change, and lift the refusals for tokens and issuers."""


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


class KeyDeletion(Struct):
    """The revision at which an apply has deleted keys."""

    revision: int
    undoable: Undoable


class ApplyResult(Struct, kw_only=True):
    succeeded: bool = True
    problems: list[Problem] = []
    warnings: list[Problem] = []
    changes: list[Change] = []
    unchanged: int = 0
    unpruned: list[str] = []
    """Objects of the set that have no definition any more."""
    more: bool = False
    """The transaction was full. Repeat the request."""
    replayed: bool = False
    """Whether an earlier attempt with this request id was applied. ``changes`` then lists only the remaining
    changes."""
    key_deletion: KeyDeletion | UnsetType = UNSET
