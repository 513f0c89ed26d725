"""The programs in ``tests/consul_java``: Kiwi's Consul client, and a Micronaut application."""

from tests.support import spring
from tests.support.paths import ROOT

PROJECT = ROOT / "tests" / "consul_java"
MAIN_CLASSES = {"kiwi": "Follower", "micronaut": "MicronautApplication"}


def command(profile, *arguments):
    """The command that runs the program of a Maven profile. Builds it if necessary."""
    main = MAIN_CLASSES[profile]
    logging = f"-Dlogback.configurationFile={PROJECT / 'logback.xml'}"
    return ["java", "-Xmx256m", *spring.QUICK, logging, "-cp", spring.build(PROJECT, profile, main), main, *arguments]
