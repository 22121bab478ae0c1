import numpy as np
import pytest

from fedlocal.builders.run import build
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.settings.errors import ConfigError
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended


def test_it_is_the_distance_to_the_solution_of_least_squares():
    sim = build(composed("experiment=exact_minimum", "rounds=1", "seed=2")).simulation
    state, row, _ = run_single_round(sim, init_run_state(sim))
    solution = np.linalg.lstsq(sim.objective.x.numpy(), sim.objective.y.numpy()[:, 0])[0]
    distance = np.linalg.norm(state.server.anchor[0].numpy() - solution)
    assert row["distance_to_minimum"] == pytest.approx(distance, rel=1e-12)


def test_another_problem_is_refused():
    with pytest.raises(ConfigError, match="has no minimizer for this run's data"):
        build(composed("experiment=exact_minimum", "extensions.minimum.problem.seed=5"))
