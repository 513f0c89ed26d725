"""Whether a write without a response may have happened follows from the exception's type and code, not its text."""

import socket
import ssl
import threading
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import httpx
import pytest
import trustme

from artemis.client import ClusterUnavailable
from artemis.client.connection.transport_errors import classify_failure
from tests.support.client_tls import POLICY, both_clients, server_side, trusting

URL = "https://127.0.0.1"


@contextmanager
def port_that_requires_a_certificate(authority):
    context = server_side(authority)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.configure_trust(context)

    def reject():
        for _ in range(POLICY.attempts_max):
            connection, _ = listener.accept()
            with connection, suppress(OSError):
                with suppress(ssl.SSLError):
                    context.wrap_socket(connection.dup(), server_side=True).close()
                connection.settimeout(30)
                while connection.recv(65_536):  # closing with unread data would replace the alert by a reset
                    pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        thread = threading.Thread(target=reject)
        thread.start()
        yield f"{URL}:{listener.getsockname()[1]}"
        thread.join()


def ssl_error(code, text="other words"):
    error = ssl.SSLError(1, text)
    error.library, error.reason = "SSL", code
    return error


@both_clients
@pytest.mark.parametrize("certificate", ["missing", "foreign", "expired"])
def test_a_write_with_a_rejected_certificate_has_not_happened(register, certificate):
    authority = trustme.CA()
    context = trusting(authority)
    if certificate == "foreign":
        trustme.CA().issue_cert("app").configure_cert(context)
    elif certificate == "expired":
        authority.issue_cert("app", not_after=datetime(2020, 1, 1, tzinfo=UTC)).configure_cert(context)
    with port_that_requires_a_certificate(authority) as url, pytest.raises(ClusterUnavailable) as raised:
        register(url, verify=context)
    assert raised.value.definite
    assert "--cert" in raised.value.message
    assert {attempt.reason_code for attempt in raised.value.attempts} == {"tls-failure"}


@pytest.mark.parametrize(
    ("code", "definite"),
    [("SSLV3_ALERT_CERTIFICATE_REVOKED", True), ("SSLV3_ALERT_BAD_RECORD_MAC", False), ("UNEXPECTED_EOF", False)],
)
def test_the_code_of_a_tls_error_decides(code, definite):
    error = httpx.ReadError("other words")
    error.__cause__ = ssl_error(code)
    assert classify_failure(error, URL).definite is definite


def test_a_malformed_response_that_quotes_an_alert_leaves_the_outcome_unknown():
    error = httpx.ReadError("BadStatusLine: [SSL: TLSV1_ALERT_UNKNOWN_CA] tlsv1 alert unknown ca")
    assert not classify_failure(error, URL).definite


def test_an_error_that_the_application_is_handling_leaves_the_outcome_unknown():
    error = httpx.ReadError("connection reset")
    error.__context__ = ssl_error("TLSV1_ALERT_UNKNOWN_CA")
    assert not classify_failure(error, URL).definite
