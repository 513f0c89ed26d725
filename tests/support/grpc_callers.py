"""Builds the gRPC caller in each language. ``grpc_caller.py`` describes their common command line."""

import shutil
import subprocess
import sys

from jepsen_lite.environment import download_environment
from tests.support.environment import require
from tests.support.java_sdk import QUICK
from tests.support.paths import ROOT

LANGUAGES = ("python", "go", "java", "node")
BUILD_S = 900


def build_caller(language, directory):
    """Return the command of a language's caller. ``.ci/install`` has filled the caches of the build tools."""

    def run(project, *command):
        require(command[0])
        environment = {"MAVEN_OPTS": " ".join(QUICK), **download_environment()}
        subprocess.run(command, cwd=project, env=environment, check=True, timeout=BUILD_S)

    if language == "go":
        run(ROOT / "tests" / "grpc_go", "go", "build", "-buildvcs=false", "-o", directory / "go", ".")
        return [str(directory / "go")]
    if language == "java":
        java, libraries = ROOT / "tests" / "grpc_java", directory / "libraries"
        run(java, "mvn", "-B", "-q", f"-Dmdep.outputFile={libraries}", "dependency:build-classpath")
        class_path = f"{directory}:{libraries.read_text().strip()}"
        options = [*(f"-J{option}" for option in QUICK), "-proc:none"]
        run(java, "javac", *options, "-d", directory, "-cp", class_path, "Caller.java")
        return ["java", "-Xmx256m", *QUICK, "-cp", class_path, "Caller"]
    if language == "node":
        node = shutil.copytree(ROOT / "tests" / "grpc_node", directory / "node")
        run(node, "npm", "ci", "--prefer-offline")
        return ["node", str(node / "caller.js")]
    return [sys.executable, "-P", str(ROOT / "tests" / "support" / "grpc_caller.py")]
