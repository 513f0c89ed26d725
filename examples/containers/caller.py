"""Calls ``orders`` by name ten times a second, and prints which replica responded."""

import signal
import sys
import time

import httpx

from artemis.client import ArtemisClient, ServiceTransport

# PID 1 of a container ignores a signal for which it has no handler.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())

with ArtemisClient.from_env() as client, httpx.Client(transport=ServiceTransport(client)) as http:
    while True:
        try:
            print("served by", http.get("http://orders/").raise_for_status().text)
        except httpx.HTTPError as error:
            print("failed:", error)
        time.sleep(0.1)
