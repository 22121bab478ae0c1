"""Runs that are killed at any moment, again and again, reach the result of one that never was."""

import random
import signal
import time

import pytest

from tests.support.forks import SHORT, fedlocal, killed, results, run, warm

pytestmark = pytest.mark.integration

STRATEGIES = (
    "local_sgd", "vrl_sgd", "scaffold", "slowmo", "double_compression", "squarm_sgd", "easgd",
    "async_local_sgd", "overlap_local_sgd", "fedopt",
)  # fmt: skip
ALL = [(strategy, runtime, 10) for strategy in STRATEGIES for runtime in ("vmapped", "loop")]


@pytest.mark.parametrize(
    ("strategy", "runtime", "kills"),
    [
        ("scaffold", "vmapped", 2),
        ("async_local_sgd", "loop", 2),
        *(pytest.param(*one, marks=pytest.mark.slow) for one in ALL),
    ],
)
def test_a_killed_run_reaches_the_same_result(tmp_path, tmp_path_factory, strategy, runtime, kills):
    warm(tmp_path_factory.getbasetemp())
    overrides = (*SHORT, f"strategy={strategy}", f"runtime={runtime}")
    began = time.monotonic()
    assert run(fedlocal, *overrides, f"hydra.run.dir={tmp_path}/whole").code == 0
    seconds = time.monotonic() - began
    moments, chain, done = random.Random(f"{strategy} {runtime}"), 0, 0
    while done < kills:
        command = (fedlocal, *overrides, f"hydra.run.dir={tmp_path}/{chain}")
        ended = killed(moments.uniform(0, seconds), *command)
        done += ended.code == -signal.SIGKILL
        if done == kills:
            ended = run(*command)
        if ended.code != -signal.SIGKILL:
            assert ended.code == 0, ended.err
            assert results(tmp_path / str(chain)) == results(tmp_path / "whole")
            chain += 1
