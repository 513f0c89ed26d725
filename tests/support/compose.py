"""Interprets a Compose project and the manual's ``docker`` commands on a ``Network``.

No image is built: the Dockerfile gives the command and the variables, and programs come from this environment.
"""

import json
import shlex

import yaml

from tests.support.image import DOCKERFILE, image_environment, instructions


class Compose:
    def __init__(self, network, file):
        self._network = network
        self._folder = file.parent
        self._project = yaml.safe_load(file.read_text("utf-8").replace("${ARTEMIS_UPGRADE_HOLD:-}", "''"))
        self._services = self._project["services"]
        self.replicas = {service: [] for service in self._services}

    def run(self, line):
        match shlex.split(line):
            case ["docker", "compose", "up", "--build", "--detach"]:
                for name, service in self._services.items():
                    self._scale(name, service.get("deploy", {}).get("replicas", 1))
            case ["docker", "compose", "up", "--build", "--detach", "--no-deps", "--no-recreate", "--scale", to, name]:
                self._scale(name, int(to.removeprefix(f"{name}=")))
            case ["docker", "compose", "exec", name, *command]:
                self.replicas[name][0].execute(*command)
            case ["docker", "compose", "logs", name]:
                assert self.replicas[name]
            case ["docker", "stop", name]:
                service, container = self._find(name)
                container.send()
                assert container.wait(int(service["stop_grace_period"].removesuffix("s"))) == 0, container.log
            case ["docker", "rm", name]:
                assert self._find(name)[1].state == "dead"
            case _:
                raise NotImplementedError(line)

    def _find(self, container_name):
        project, service, number = container_name.split("-")
        assert project == self._project["name"]
        return self._services[service], self.replicas[service][int(number) - 1]

    def _scale(self, name, count):
        service = self._services[name]
        build = service.get("build")
        dockerfile = self._folder / build["context"] / build["dockerfile"] if isinstance(build, dict) else DOCKERFILE
        image = dict(instructions(dockerfile))
        command = json.loads(image.get("ENTRYPOINT", "[]")) + service.get("command", json.loads(image.get("CMD", "[]")))
        for number in range(len(self.replicas[name]) + 1, count + 1):
            host_name = name if count == 1 else f"{name}-{number}"
            environment = image_environment(dockerfile) | service["environment"]
            if "ARTEMIS_IMAGE_DATA_DIR" in environment:
                environment["ARTEMIS_IMAGE_DATA_DIR"] = str(self._network.directory / host_name / "data")
            self.replicas[name].append(self._network.run(command, environment, name=host_name, directory=self._folder))
