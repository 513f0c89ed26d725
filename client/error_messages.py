"""The only code of the client and the commands that reads the wording of a node's messages.

Nodes name the field of an invalid request in the header ``x-artemis-invalid-field``. These functions find the field
where that header is missing: in responses of the Java and Rust servers, and for the failed items of a batch, whose
format the Java SDK dictates.

Released clients match the same wording, so nodes must keep it. ``tests/contract/common/test_error_reasons.py`` pins it.
"""

from __future__ import annotations

import re

from artemis.errors import InvalidInput

# "lab/zone1/svc1/i1: Exception: instance.url is blank", or "argument instance.url is null or whitespace"
_INSTANCE_FIELD = re.compile(r"(?:^|[:\s])(instance\.\w+):? (.+)$", re.DOTALL)
# The typo is the Java server's, and its clients expect it.
_JAVA_STATUS = re.compile(r"^Serivce \w+ is not in up state\. Current status: \{.*?\} ")
_STATE_AGE = re.compile(r"; state is up to \d+ ms old")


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


# The remaining functions edit a message for display. They decide nothing.


def without_java_status(message: str) -> str:
    """Remove the status dump with which the Java dialect begins the message of an unavailable node."""
    return _JAVA_STATUS.sub("", message)


def without_state_age(message: str) -> str:
    """Remove the age of a node's state, which differs in each response and would make one cause look like many."""
    return _STATE_AGE.sub("", message)


def without_check_host(message: str, host: str) -> str:
    """Hide ``host`` in the message with which a node rejects the target of a health check."""
    return re.sub(f"^{re.escape(host)} ", "its host ", message, flags=re.IGNORECASE)
