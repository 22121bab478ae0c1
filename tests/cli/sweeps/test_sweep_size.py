"""A sweep with too many jobs is refused before they are listed."""

import sys

import pytest
from hydra.core.override_parser.overrides_parser import OverridesParser

from fedlocal.cli.sweeps.values import MAX_GRID_POINTS, MAX_JOBS, check_sweep_size
from fedlocal.settings.errors import ConfigError
from tests.support import forks

HUGE = ("seed=range(0,1000)", "K=range(2,1002)", "H=range(1,1001)")
OPTUNA_GRID = "override /hydra/sweeper: optuna, override /hydra/sweeper/sampler: grid"
# Half of the gigabyte is for the libraries, which a fork has imported.
SPARE_BYTES = 1 << 29


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="the cap on memory needs Linux")
@pytest.mark.parametrize(
    ("given", "limit"),
    [
        (HUGE, MAX_JOBS),
        (("+hydra.sweeper.params={seed:'shuffle(range(0,1000000000))'}",), MAX_JOBS),
        ((*HUGE, "hydra/sweeper=basic"), MAX_JOBS),
        ((*HUGE, "hydra/sweeper=optuna", "hydra/sweeper/sampler=grid"), MAX_GRID_POINTS),
    ],
)
def test_a_billion_jobs_are_refused_within_a_gigabyte(here, given, limit):
    done = forks.run_with_spare_memory(SPARE_BYTES, forks.fedlocal, "-m", *given)
    (line,) = done.err.splitlines()
    assert done.code == 2 and "has 1,000,000,000 combinations (" in line
    assert f"the limit is {limit:,};" in line and not [*here.iterdir()]


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="the cap on memory needs Linux")
@pytest.mark.parametrize(
    ("chosen", "seeds", "limit"),
    [
        ("override /hydra/sweeper: basic", "range(0,1000000)", MAX_JOBS),
        (OPTUNA_GRID, "range(0,1000000)", MAX_GRID_POINTS),
        (OPTUNA_GRID, "int(interval(0,1000000))", MAX_GRID_POINTS),
    ],
)
def test_a_grid_that_an_experiment_chooses_has_the_same_limit(here, chosen, seeds, limit):
    (here / "experiment").mkdir()
    (here / "experiment/huge.yaml").write_text(
        f"# @package _global_\ndefaults: [{chosen}]\n"
        f"hydra:\n  sweeper:\n    params: {{seed: '{seeds}', H: '1,2'}}\n"
    )
    given = "-m", "experiment=huge", "H=range(1,1001)", "--config-dir", "."
    done = forks.run_with_spare_memory(SPARE_BYTES, forks.fedlocal, *given)
    (line,) = done.err.splitlines()
    assert done.code == 2 and "has 1,000,000,000 combinations (" in line
    assert f"the limit is {limit:,};" in line and not (here / "multirun").exists()


@pytest.mark.parametrize(
    "given", ["seed=range(0,1000) lr=range(0.001,1.001,0.001) K=2", "seed=range(500000,0,-1) H=1,2"]
)
def test_the_limit_itself_is_allowed(given):
    parse = OverridesParser.create().parse_overrides
    check_sweep_size(parse(given.split()))
    with pytest.raises(ConfigError, match=r"2,000,000 combinations \(.* x 2 of model\)"):
        check_sweep_size(parse([*given.split(), "model=mlp,logistic"]))
