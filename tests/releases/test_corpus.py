"""Each program in ``corpus/`` has the same output, exit status and effect on every release and on the working tree."""

from contextlib import ExitStack
from functools import cache
from importlib.util import find_spec

import pytest

from jepsen_lite.cluster import free_ports
from tests.releases import corpus_runner
from tests.releases.installation import MIDDLE_RELEASES, WORKING_TREE, Installation
from tools.releases import ReleaseUnavailable, releases

PROGRAMS = corpus_runner.programs()
RUNS = [
    pytest.param(
        release,
        program,
        id=f"{release.version}-{program.name}",
        marks=() if program.uses_working_tree(release) and release not in MIDDLE_RELEASES else pytest.mark.repetition,
    )
    for release in (*releases(), WORKING_TREE)
    for program in PROGRAMS
    if program.runs_on(release)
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
            # The other tests shorten this wait, which breaks the locks of 0.4.0's client.
            return stack.enter_context(
                installation.node(directory, free_ports(2), *flags, without="--watch-wait-ms-max")
            )

        yield node_of


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize(("release", "program"), RUNS)
def test_a_program_gives_its_result(node_of, release, program, tmp_path):
    if "gevent" in program.name and not find_spec("gevent"):
        pytest.skip("gevent is not available for this version of Python")
    result, stderr = corpus_runner.run(program, node_of(release, program.node_flags), tmp_path)
    assert result == program.expected_result(release), f"the result:\n{result}\nstderr:\n{stderr}"


def test_each_result_is_that_of_a_release_and_each_difference_has_a_reason():
    for program in PROGRAMS:
        versions = {release.version for release in releases() if program.runs_on(release)}
        assert set(program.differences) < versions, program.name
        for entry in program.differences.values():
            assert entry["wrong"], program.name
            assert entry["result"] != program.result, program.name
