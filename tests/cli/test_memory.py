"""Where the memory does not suffice, the command says what takes it."""

import gc
import json
from pathlib import Path

import pytest

from tests.support.large_cohorts import PeakBytes, as_if_large

pytestmark = pytest.mark.extended


@pytest.fixture
def failing(monkeypatch):
    """Let a function fail as where no memory is left."""

    def at(place: str, error: Exception) -> None:
        def fail(*args, **kwargs):
            raise error

        monkeypatch.setattr(place, fail)

    return at


def test_a_round_without_memory_names_its_sizes_and_their_settings(cli, failing):
    failing("fedlocal.rounds.single_round.run_single_round", MemoryError("no room"))
    outcome = cli("strategy=scaffold", "K=4", "participation=0.5", "batch_size=7")
    expected = (
        "fedlocal: not enough memory: no room; a round takes a model of 38.4 kB for each of 2"
        " clients (runtime=loop: trained one at a time), batches of 7 examples (batch_size),"
        " evaluations of 500 (evaluate.batch_size), and a state of 38.4 kB for each of 4"
        " (spill=FOLDER: on disk)\n"
    )
    assert (outcome.code, outcome.err) == (1, expected)


def test_a_large_round_without_memory_names_what_holds_the_updates(cli, failing):
    failing("fedlocal.rounds.single_round.run_single_round", MemoryError)
    with as_if_large():
        usual, robust = cli("K=4"), cli("K=4", "guard=skip")
    assert "some 20 copies of a model of 38.4 kB, batches of" in usual.err
    assert "38.4 kB, and more for each of 4 clients (guard=skip), batches of" in robust.err


@pytest.mark.parametrize("error", [MemoryError, ValueError])
def test_before_the_rounds_one_thing_alone_is_too_large(cli, failing, error):
    """As a ValueError comes what a trial of the model makes of it."""
    failing("fedlocal.builders.run.prepare_simulation", error("out of memory"))
    outcome = cli("K=4")
    assert outcome.code == 1 and "runtime=loop" not in outcome.err
    assert "the data, the model or the graph of the clients is too large" in outcome.err


def memory_lines(cli, *overrides):
    with as_if_large():
        outcome = cli("K=4", "rounds=1", "H=1", *overrides)
    assert outcome.code == 0, outcome.err
    return [line for line in outcome.out.splitlines() if line.startswith("memory: ")]


def test_the_first_lines_name_what_holds_updates_and_old_states(cli):
    assert memory_lines(cli, "strategy=scaffold", "mixing=median", "guard=skip") == [
        "memory: a round holds the updates of all 4 clients (153.8 kB and copies), for"
        " mixing=Median, guard=skip",
        "memory: a round also holds earlier states of its clients (153.8 kB), for"
        " guard=skip, mixing=Median",
    ]


@pytest.mark.parametrize(
    ("overrides", "named"),
    [
        (["attack=sign_flip", "attack.share=0.25"], "attack"),
        (
            ["deadline=late", "deadline.seconds=9", "deadline.late=next_round"],
            "deadline.late=next_round",
        ),
        (["diagnostics=true"], "diagnostics"),
        (["strategy=scaffold", "checkpoint.best=test_loss"], "checkpoint.best"),
        (["strategy=fedasync"], "timing=asynchronous"),
    ],
)
def test_each_such_part_is_named(cli, overrides, named):
    (line,) = memory_lines(cli, *overrides)
    assert line.endswith(f"for {named}")


def test_the_usual_run_has_no_such_line(cli):
    assert memory_lines(cli, "strategy=scaffold", "uplink=qsgd") == []
    assert "memory" not in cli("K=4", "rounds=1", "guard=skip").out


@pytest.fixture
def no_garbage_collection():
    """When the collector runs decides whether one more copy of the model is alive at the peak."""
    gc.disable()
    yield
    gc.enable()


def test_on_the_command_line_a_client_adds_its_state(cli, no_garbage_collection):
    """With the default guard, checkpoints, the progress display and a tracker."""
    peaks = []
    for count in (4, 12):
        given = "strategy=scaffold", f"K={count}", "rounds=3", "H=1", "runtime=loop"
        small = "model.hidden=[1000]", "tracking=tensorboard"
        with as_if_large(pooled=False), PeakBytes() as counted:
            assert cli(*given, *small, f"hydra.run.dir=run{count}").code == 0
        peaks.append(counted.peak)
    size = 4 * json.loads(Path("run4/summary.json").read_text())["num_parameters"]
    assert 1 <= (peaks[1] - peaks[0]) / 8 / size <= 1.5
