"""Calls a gRPC target at a steady rate, and prints a line for each failure: ``grpc_caller.py TARGET NAME``.

It is a process of its own because grpcio reads its xDS bootstrap only once.
"""

import sys
import time

import grpc

LIFETIME_S = 900


def main(target, name):
    end = time.monotonic() + LIFETIME_S
    with grpc.insecure_channel(target) as channel:
        call = channel.unary_unary("/Orders/Count")
        while time.monotonic() < end:
            try:
                call(b"", timeout=30, metadata=[("caller", name)])
            except grpc.RpcError as error:
                print(f"call failed: {error.code().name} {error.details()!r}", flush=True)  # noqa: T201
                time.sleep(0.1)
            time.sleep(0.005)


if __name__ == "__main__":
    main(*sys.argv[1:])
