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


def build_callers(directory):
    """Return the command of each language's caller. ``.ci/install`` has filled the caches of the build tools."""
    require("go", "javac", "mvn", "node", "npm")

    def run(project, *command):
        environment = {"MAVEN_OPTS": " ".join(QUICK), **download_environment()}
        subprocess.run(command, cwd=project, env=environment, check=True, timeout=BUILD_S)

    run(ROOT / "tests" / "grpc_go", "go", "build", "-buildvcs=false", "-o", directory / "go", ".")

    java, libraries = ROOT / "tests" / "grpc_java", directory / "libraries"
    run(java, "mvn", "-B", "-q", f"-Dmdep.outputFile={libraries}", "dependency:build-classpath")
    class_path = f"{directory}:{libraries.read_text().strip()}"
    run(
        java,
        "javac",
        *(f"-J{option}" for option in QUICK),
        "-proc:none",
        "-d",
        directory,
        "-cp",
        class_path,
        "Caller.java",
    )

    node = shutil.copytree(ROOT / "tests" / "grpc_node", directory / "node")
    run(node, "npm", "ci", "--prefer-offline")
    return {
        "python": [sys.executable, "-P", str(ROOT / "tests" / "support" / "grpc_caller.py")],
        "go": [str(directory / "go")],
        "java": ["java", "-Xmx256m", *QUICK, "-cp", class_path, "Caller"],
        "node": ["node", str(node / "caller.js")],
    }
