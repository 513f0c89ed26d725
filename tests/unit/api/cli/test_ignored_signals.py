"""Which ignored signals the program of a wrapper does not inherit."""

from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM

import pytest

from artemis.api.cli.wrapper.relay import ignored_by_ampersand


@pytest.mark.parametrize(
    ("ignored", "reads_terminal", "restored"),
    [
        pytest.param([SIGINT, SIGQUIT], False, [SIGINT, SIGQUIT], id="ampersand"),
        pytest.param([SIGHUP, SIGINT, SIGQUIT], False, [SIGINT, SIGQUIT], id="nohup and ampersand"),
        pytest.param([SIGINT, SIGQUIT], True, [], id="trap in a terminal"),
        pytest.param([SIGINT], False, [], id="trap of fewer signals"),
        pytest.param([SIGINT, SIGQUIT, SIGTERM], False, [], id="trap of more signals"),
    ],
)
def test_only_the_state_that_an_ampersand_causes_is_undone(ignored, reads_terminal, restored):
    assert ignored_by_ampersand(ignored, reads_terminal=reads_terminal) == restored
