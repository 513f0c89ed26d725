"""Shared parts of the tests of health probes."""

import ssl

import pytest


class NoLag:
    """A lag meter that reads zero, so that probe timeouts are not discarded as overload on a busy test machine."""

    def read(self):
        return 0.0


def redirect(location, status=302):
    return f"HTTP/1.1 {status} Found\r\nLocation: {location}\r\n\r\n".encode()


VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
