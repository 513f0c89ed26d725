"""The pytest option ``--strict-skips``: a skip fails the run unless it is listed here.

CI uses it, so that a missing program cannot silently turn tests off. ``.ci/install`` installs those programs.
"""

import pytest

ALLOWED = {
    # The same test functions run in test_namespaces.py, with real packet loss in place of proxies.
    "tests/cluster/test_partitions.py": "runs in network namespaces here",
}
"""By test file, the beginning of the skip reason."""


def pytest_addoption(parser):
    parser.addoption("--strict-skips", action="store_true", help="fail tests that skip, except those in skips.ALLOWED")


def fail_if_unexpected(report, config):
    if not (config.getoption("strict_skips") and report.skipped) or hasattr(report, "wasxfail"):
        return report
    reason = report.longrepr[2].removeprefix("Skipped: ")
    allowed = ALLOWED.get(report.nodeid.partition("::")[0])
    if allowed is None or not reason.startswith(allowed):
        report.outcome = "failed"
        report.longrepr = f"unexpected skip: {reason}\nInstall what it needs in .ci/install."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_if_unexpected((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return fail_if_unexpected((yield), collector.config)
