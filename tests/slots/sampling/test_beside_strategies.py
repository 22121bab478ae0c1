"""Each sampling and availability beside each strategy: it runs, or is refused before it runs."""

import math
import traceback
from pathlib import Path

import pytest
import torch
from omegaconf import OmegaConf

from fedlocal import Vmapped
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.targets import instantiate_group
from tests.support.problems.ragged import model_for, ragged_clients
from tests.support.strategies_in_conf import CONF, NAMES, strategy_of

pytestmark = pytest.mark.extended

GROUPS = ("sampling", "availability")
OPTIONS = [
    (group, path)
    for group in GROUPS
    for path in sorted((CONF / group).glob("*.yaml"))
    if path.stem != "own"
]
FEW = ("scaffold", "vrl_sgd")


def simulation(name, group, path, participation):
    options = OmegaConf.load(path)
    if path.stem == "trace":
        options.path = str(Path(__file__).with_name("trace.csv"))
    part = {group: instantiate_group(group, options, _convert_="all") or None}
    method = part if group == "sampling" else {}
    around = part if group == "availability" else {}
    return prepare(
        Problem(model_for(strategy_of(name)), ragged_clients()),
        Algorithm(strategy_of(name), 3, 6, participation, **method),
        Environment(Vmapped(), "cpu", torch.float64, **around),
        Observation(),
    )


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=[] if n in FEW else [pytest.mark.slow]) for n in NAMES]
)
def test_runs_or_is_refused(name):
    for group, path in OPTIONS:
        for participation in (0.6, 1.0):
            try:
                sim = simulation(name, group, path, participation)
            except ValueError as refusal:
                place = traceback.extract_tb(refusal.__traceback__)[-1].filename
                assert Path(place).relative_to(CONF.parent).parts[0] == "fedlocal", refusal
                assert "\n" not in str(refusal)
                continue
            rows = run_to_completion(sim, initial_progress(sim)).history
            assert math.isfinite(rows[-1]["train_loss"]), (name, path.stem)
