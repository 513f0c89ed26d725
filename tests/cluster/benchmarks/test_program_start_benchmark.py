"""The benchmark of a program's start measures every variant. How fast they are is not tested."""

import pytest

from benchmarks import program_start

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_it_reports_each_variant(capsys):
    program_start.main(["--keys=130", "--rounds=1"], standalone_mode=False)
    names = [line.partition(":")[0] for line in capsys.readouterr().out.splitlines()[1:]]
    assert names == ["no keys", "--keys-env, 130 keys", "--keys-dir, 130 keys"]
