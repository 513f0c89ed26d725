"""A program that tells the registry's refusals apart, in Python and by the exit codes of commands.

``test_programs.py`` runs it with the client of either release. Its arguments are a new name and a new address.
"""

# ruff: noqa: T201

import os
import subprocess
import sys

from artemis.client import ArtemisClient, ArtemisError, Instance, Machine

name, address, servers = sys.argv[1], sys.argv[2], [os.environ["ARTEMIS_SERVERS"]]


def attempt(what, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ArtemisError as exc:
        print(what, type(exc).__name__, getattr(exc, "code", "-"), exc.definite)


def exit_code(*arguments, **variables):
    return subprocess.run(["artemis", *arguments], env=os.environ | variables, stdout=subprocess.DEVNULL).returncode


with ArtemisClient(servers, token=os.environ["ARTEMIS_TOKEN"]) as client:
    instance = Instance(service_id=name, instance_id="a", ip=address, url=f"http://{address}/")
    machine = Machine(address)
    registration = client.register(instance, ttl_ms=120_000)
    attempt("no such check:", registration.report)
    attempt("no author:", client.pull_out, machine, by="", reason="patching")
    attempt("minimum:", client.pull_out, machine, by="ann", reason="patching", min_available=1)
    client.request("/api/lost-services/dismiss", body={"service_ids": ["a"]}, request_id=name)
    attempt("same id:", client.request, "/api/lost-services/dismiss", body={"service_ids": ["b"]}, request_id=name)

    limited = {"id": name, "right": "register", "exact_services": [f"{name}-other"]}
    secret = client.request("/api/tokens/create", body=limited).content["token"]
    report = {"region_id": "", "service_id": name, "instance_id": "a", "verdict": "passing"}
    with ArtemisClient(servers, token=secret) as other:
        attempt("other's check:", other.request, "/api/checks/report", body=report)
        attempt("no permission:", other.pull_out, machine, by="ann", reason="patching")

    print("no such group:", exit_code("canary", "rollback", name, "next", "--reason", "errors"))
    print("no such region:", exit_code("failover", "set", name, "--to", "mars"))
    print("no permission:", exit_code("failover", "unset", name, ARTEMIS_TOKEN=secret))
