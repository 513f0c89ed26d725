"""Each program in ``corpus/`` has the same result on the previous release and on the working tree."""

from contextlib import ExitStack
from functools import cache
from importlib.util import find_spec

import pytest

from jepsen_lite.cluster import free_ports
from tests.releases import corpus_runner
from tests.releases.installation import WORKING_TREE, Installation
from tools.releases import ReleaseUnavailable, previous_release

PROGRAMS = corpus_runner.programs()
RUNS = [
    pytest.param(
        release,
        program,
        id=f"{release.version}-{program.name}",
        marks=() if program.runs_in_ci(release) else pytest.mark.repetition,
    )
    for release in (previous_release(), WORKING_TREE)
    for program in PROGRAMS
]


@pytest.fixture(scope="module")
def node_of(current, tmp_path_factory):
    """Returns a node of a release, which all its programs with the same flags share."""
    with ExitStack() as stack:

        @cache
        def node_of(release, flags):
            try:
                installation = current if release == WORKING_TREE else Installation(release.install())
            except ReleaseUnavailable as exc:
                pytest.skip(str(exc))
            directory = tmp_path_factory.mktemp(release.version)
            return stack.enter_context(installation.node(directory, free_ports(2), *flags))

        yield node_of


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize(("release", "program"), RUNS)
def test_a_program_gives_its_result(node_of, release, program, tmp_path):
    if "gevent" in program.name and not find_spec("gevent"):
        pytest.skip("gevent is not available for this version of Python")
    result, stderr = corpus_runner.run(program, node_of(release, program.node_flags), tmp_path)
    assert result == program.expected_result(release), f"the result:\n{result}\nstderr:\n{stderr}"


def test_each_difference_concerns_the_previous_release_and_has_a_reason():
    for program in PROGRAMS:
        if difference := program.difference:
            assert difference["release"] == previous_release().version, f"delete the difference of {program.name}"
            assert difference["wrong"], program.name
            assert difference["result"] != program.result, program.name
