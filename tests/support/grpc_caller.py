"""Calls a gRPC target, and prints a line for each failure. ``tests/grpc_*`` has the same program in other languages.

    grpc_caller.py TARGET NAME                               calls Orders/Count at a steady rate
    grpc_caller.py TARGET NAME SERVICE_CONFIG METHOD=COUNT…  makes COUNT concurrent calls of each method, and exits

It is a process of its own because grpcio reads its xDS bootstrap only once.
"""

import sys
import time

import grpc

LIFETIME_S = 900
TIMEOUT_S = 60


def call(channel, name, method, count):
    """Make concurrent calls, and return whether all have succeeded."""
    start = channel.unary_unary(f"/Orders/{method}").future
    calls = [start(b"", timeout=TIMEOUT_S, metadata=[("caller", name)]) for _ in range(count)]
    failed = [each for each in calls if each.exception() is not None]
    for each in failed:
        print(f"call failed: {method} {each.code().value[0]} {each.details()!r}", flush=True)  # noqa: T201
    return not failed


def main(target, name, service_config="{}", *bursts):
    end = time.monotonic() + LIFETIME_S
    with grpc.insecure_channel(target, [("grpc.service_config", service_config)]) as channel:
        for burst in bursts:
            method, count = burst.split("=")
            call(channel, name, method, int(count))
        while not bursts and time.monotonic() < end:
            time.sleep(0.01 if call(channel, name, "Count", 1) else 0.1)


if __name__ == "__main__":
    main(*sys.argv[1:])
