"""What the Python programs share. It works with every release."""

import os
import subprocess
import time

from artemis.client import Instance

NAME = os.environ["NAME"]
NODES = [os.environ["ARTEMIS_SERVERS"]]


def instance(name, service_id=NAME):
    return Instance(service_id=service_id, instance_id=name, url=f"http://{name}.test/", status="up")


def until(condition):
    while not condition():
        time.sleep(0.02)


def is_taken(client, name=NAME):
    return bool(client.request("/api/locks", {"name": name}).content["locks"])


def artemis(*arguments):
    return subprocess.run(["artemis", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout


def new_token(name, service_id):
    return artemis("token", "create", f"{NAME}-{name}", "--right=register", f"--service={service_id}*")
