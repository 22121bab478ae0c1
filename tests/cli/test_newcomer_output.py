"""The messages and console lines that a new user meets first."""

import re

import pytest

from fedlocal.cli.failures import FULL_TRACEBACK_VARIABLE, print_traceback
from fedlocal.runtime.groups import describe_vmap_groups
from fedlocal.runtime.vmapped import format_execution_notice
from fedlocal.utils.checks import check_integer

QUICK = ("dataset=quadratic", "K=2", "H=2", "rounds=2", "runtime=loop")
MINE = """
from dataclasses import dataclass, replace

from fedlocal.slots import Correction, Mixing
from strategies import fedprox, local_only


@dataclass(frozen=True)
class Stateless(Mixing):
    def mix(self, state, anchor, received, clients, info):
        return received.mean(0, keepdim=True)


@dataclass(frozen=True)
class Pull(Correction):
    def correct(self, grad, x, state, view):
        return grad + x - view.strat


@dataclass(frozen=True)
class Free(Pull):
    requires = frozenset()


@dataclass(frozen=True)
class Noted(Mixing):
    def mix(self, state, anchor, received, clients, info):
        error = KeyError("logits")
        error.add_note("in Noted.mix, round 1")
        raise error


def sharp(lr, period):
    return fedprox(lr, period)


def alone(lr, period, free=False):
    return replace(local_only(lr, period), correction=Free() if free else Pull())
"""


@pytest.fixture(autouse=True)
def mine(here):
    (here / "mine.py").write_text(MINE)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("strategy=FedAVG", r"FedAVG \(did you mean fedavg\?\); fedlocal --help lists all \d+ op"),
        ("strategy=VRL-SGD", r"\(did you mean vrl_sgd\?\)"),
        ("strategy=ldawa", r"no strategy=ldawa; fedlocal --help"),
        ("strategy=mine", r"function in mine\.py write strategy=mine\.NAME$"),
        ("loss=mine", r"write loss=mine\.NAME$"),
        ("metrics=mine", r"write metrics=mine\.NAME$"),
        ("strategy=fedavg,fedprox", r"fedprox has several values; add -m for a .* per value$"),
        ("seed=range(3)", r"seed=range\(3\) has several values; add -m for a .* per value$"),
        ("model.hidden=8,8", r"add -m .*, or write 'model\.hidden=\[8,8\]' for a list"),
    ],
)
def test_a_wrong_choice_gets_a_short_line_with_its_remedy(cli, given, said):
    line = cli(given).refused
    assert re.search(said, line) and len(line) < 200, line


def test_an_inherited_requirement_says_how_to_lift_it(cli):
    given = *QUICK, "strategy=own", "strategy._target_=mine.alone"
    assert cli(*given).refused.endswith(
        "correction=Pull() needs: a server averages the models of clients that all start from its"
        " global model; mixing=Alone() breaks that. Choose another correction or another mixing."
        " Pull inherits `requires` from Correction; if it does not need this guarantee"
        " (Guarantee.AVERAGING_SERVER), set `requires = frozenset()` in its class"
    )
    import mine

    assert isinstance(mine.alone(0.1, 2, free=True).correction, mine.Free)


@pytest.mark.extended
def test_mix_without_a_state_gets_one_line(cli, here):
    outcome = cli(*QUICK, "mixing=own", "mixing._target_=mine.Stateless", "hydra.run.dir=run")
    line = (
        "Stateless.mix returned a Tensor in round 1, but must return the change of the global model"
        " and the next state; write `return update, state`, also if the rule keeps no state\n"
    )
    assert (outcome.code, outcome.err) == (2, f"fedlocal: {line}")
    assert (here / "run/error.txt").read_text() == line


@pytest.mark.extended
def test_an_exception_in_the_users_code_shows_only_its_frames(cli, monkeypatch):
    given = *QUICK, "correction=own", "correction._target_=mine.Pull"
    outcome = cli(*given)
    assert outcome.code == 1 and len(outcome.err.splitlines()) < 10
    assert re.findall(r'File ".*/(.*)", line \d+, in (\w+)', outcome.err) == [
        ("mine.py", "correct")
    ]
    assert "start, control, gradient" in outcome.err and "(did you mean start?)" in outcome.err
    monkeypatch.setenv(FULL_TRACEBACK_VARIABLE, "1")
    assert "local_step.py" in cli(*given).err


@pytest.mark.extended
def test_the_notes_of_an_exception_are_kept_also_in_a_sweeps_list(cli):
    outcome = cli("-m", *QUICK, "mixing=own", "mixing._target_=mine.Noted")
    assert "KeyError: 'logits'\nin Noted.mix, round 1\n" in outcome.err
    assert "job 0: KeyError: 'logits'; in Noted.mix, round 1" in outcome.err


def test_a_bug_of_fedlocal_keeps_all_frames(cli, monkeypatch):
    monkeypatch.setattr("fedlocal.rounds.server.weighted_mean", None)
    outcome = cli(*QUICK)
    assert outcome.code == 1 and FULL_TRACEBACK_VARIABLE not in outcome.err
    assert "hydra_job.py" in outcome.err and "server.py" in outcome.err


def test_the_cause_of_an_exception_is_shortened_too(capsys):
    try:
        try:
            check_integer("n", -1, 0)
        except ValueError as error:
            raise RuntimeError("no n") from error
    except RuntimeError as error:
        print_traceback(error)
    text = capsys.readouterr().err
    assert "ValueError: n must" in text and "RuntimeError: no n" in text and "checks.py" not in text


def test_a_run_says_how_it_ran_and_both_directions_of_its_bytes(cli):
    _, scoring, head, _, last_row, execution, result = cli(*QUICK[:-1]).out.splitlines()
    assert scoring.startswith("scoring: task=")
    assert head.split()[:2] == ["round", "steps"] and "simulated s" in head
    assert execution == (
        "execution: 2 clients train together, batched by torch.vmap;"
        " local steps run without tracing"
    )
    up, down = re.findall(r"[\d.]+ (?:bytes|kB)", last_row)
    assert f"  {up} up  {down} down  " in result


@pytest.mark.parametrize(
    ("about", "line"),
    [
        (
            f"{describe_vmap_groups(1, [3])}, in parallel threads; local steps recorded;"
            " one client at a time: why",
            "3 clients train separately, in parallel threads; the local step is traced once and"
            " replayed; clients are not batched: why",
        ),
        (
            f"{describe_vmap_groups(64, [2, 1])}; local steps run eagerly, as why",
            "2 groups of up to 2 clients, each batched by torch.vmap, because their mini-batches"
            " differ in size; local steps run without tracing, because why",
        ),
    ],
)
def test_the_execution_is_explained(about, line):
    assert format_execution_notice(about) == f"execution: {line}"


@pytest.mark.extended
def test_a_sweep_names_its_jobs_and_the_users_method(cli, here):
    own = "strategy=fedavg,own", "strategy._target_=mine.sharp", "+per_strategy.fedavg.name=Base"
    out = cli("-m", *QUICK, *own, "hydra.sweep.dir=sweep").out
    assert "\nBase (strategy=fedavg)  loss" in out
    shared = "dataset=quadratic K=2 H=2 rounds=2 runtime=loop"
    assert f"\nall runs: {shared}; ran 2 rounds and 4 local steps\n" in out
    table = (here / "sweep/summary.md").read_text()
    assert "| sharp" in table and "| own" not in table and "target" not in table
