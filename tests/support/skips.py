"""The pytest option ``--strict-skips``: a skip fails the run.

CI uses it, so that a missing program cannot silently turn tests off. ``.ci/install`` installs those programs.
"""

import pytest


def pytest_addoption(parser):
    parser.addoption("--strict-skips", action="store_true", help="fail tests that skip")


def fail_if_skipped(report, config):
    if not (config.getoption("strict_skips") and report.skipped) or hasattr(report, "wasxfail"):
        return report
    reason = report.longrepr[2].removeprefix("Skipped: ")
    report.outcome = "failed"
    report.longrepr = f"unexpected skip: {reason}\nInstall what it needs in .ci/install."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_if_skipped((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return fail_if_skipped((yield), collector.config)
