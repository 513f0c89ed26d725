"""The only code of the client and the commands that reads the wording of a node's messages.

Nodes state the cause of an error in the headers ``x-artemis-reason`` and ``x-artemis-invalid-field``. These functions
derive the same data where the headers are missing: from nodes before 0.7.0, from the Java and Rust servers, and for the
failed items of a batch, whose format the Java SDK dictates.

Released clients match the same wording, so nodes must keep it. ``tests/contract/test_error_reasons.py`` pins it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from artemis.errors import InvalidInput, ReasonCode

_REASON_PATTERNS: dict[ReasonCode, str] = {
    "older-member": r"runs an older version|requires version \S+ on every member",
    "unknown-route": r"not found; the API is under",
    "unknown-field": r"^body: object contains unknown field",
    "unknown-parameter": r"^'\w+': is unknown",
    "tls-required": r"requires TLS",
}
# "lab/zone1/svc1/i1: Exception: instance.url is blank", and the older "argument instance.url is null or whitespace"
_INSTANCE_FIELD = re.compile(r"(?:^|[:\s])(instance\.\w+):? (.+)$", re.DOTALL)
# The typo is the Java server's, and its clients expect it.
_JAVA_STATUS = re.compile(r"^Serivce \w+ is not in up state\. Current status: \{.*?\} ")
_STATE_AGE = re.compile(r"; state is up to \d+ ms old")


def reason_code_of(message: str) -> ReasonCode | None:
    """Return the reason code that a current node would send with ``message``, if any."""
    for reason_code, pattern in _REASON_PATTERNS.items():
        if re.search(pattern, message):
            return reason_code
    return None


def invalid_input(message: str) -> InvalidInput:
    """Split a validation message. Nodes put the field first: ``body: a JSON object is required``."""
    field, colon, rule = message.partition(": ")
    if colon and " " not in field:
        return InvalidInput(field, rule)
    return InvalidInput("request", message)


def invalid_instance_field(message: str) -> InvalidInput | None:
    """Return the validation error that the message of a failed instance describes, or None if it names no field."""
    found = _INSTANCE_FIELD.search(message)
    return None if found is None else InvalidInput(found[1], found[2])


def lacks_pull_out_duration(error: InvalidInput) -> bool:
    """Whether a node before 0.3.0 has rejected the ``duration_ms`` of a pull-out. Those nodes accept only ``until``."""
    return "unknown field `duration_ms`" in error.message


def bootstrap_warnings(warnings: Iterable[str]) -> list[str]:
    """Select the ``bootstrap_warnings`` from the ``warnings`` of a status report that lacks that field."""
    return [warning for warning in warnings if "--no-bootstrap" in warning]


# The remaining functions edit a message of any version for display. They decide nothing.


def without_java_status(message: str) -> str:
    """Remove the status dump with which the Java dialect begins the message of an unavailable node."""
    return _JAVA_STATUS.sub("", message)


def without_state_age(message: str) -> str:
    """Remove the age of a node's state, which differs in each response and would make one cause look like many."""
    return _STATE_AGE.sub("", message)


def without_check_host(message: str, host: str) -> str:
    """Hide ``host`` in the message with which a node rejects the target of a health check."""
    return re.sub(f"^{re.escape(host)} ", "its host ", message, flags=re.IGNORECASE)
