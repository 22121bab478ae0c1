"""Generated networks give the result of a plain loop, without a warning or a fallback."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from tests.differential.comparison import find_differences, measure_distance, run_fedlocal
from tests.differential.networks import generate_run
from tests.differential.plain_loop import run_plain_loop

pytestmark = pytest.mark.extended

# Network 209 needs a view that copies, in a graph that writes; 574 pools a single channel.
IN_CI = {0, 1, 4, 5, 6, 8, 9, 209, 574}
SEEDS = [
    pytest.param(seed, marks=() if seed in IN_CI else pytest.mark.slow) for seed in range(1000)
]


def perturb_model(case, seed):
    """Return the initial model, with other last bits in its weights."""
    model, rng = case.create_model(), torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        noise = torch.randn(parameter.shape, generator=rng, dtype=case.dtype)
        parameter.data *= 1 + 2 * torch.finfo(case.dtype).eps * noise
    return model


def find_unexplained_differences(case, found, keeps_models):
    """Return the differences that exceed the plain loop's own sensitivity to rounding.

    Rounding changes a gradient by much if it moves a value across the kink of a ReLU or a maximum.
    """
    expected = run_plain_loop(case, keeps_models)
    errors = find_differences(case, found, expected)
    for seed in range(8 if errors else 0):
        other = run_plain_loop(
            replace(case, build=partial(perturb_model, case, seed)), keeps_models
        )
        errors = {
            name: error
            for name, error in errors.items()
            if not error <= 2 * measure_distance(other[name], expected[name])
        }
    return errors


@pytest.mark.parametrize("seed", SEEDS)
def test_network_equals_the_plain_loop(seed):
    case, mode, resumes = generate_run(seed)
    print(mode, case)
    outcome = run_fedlocal(case, mode, resumes)
    assert not outcome.refusal
    assert not find_unexplained_differences(case, outcome.tensors, mode == "kept")
    assert not outcome.warnings
    # BatchNorm without a momentum reads its counter in Python, which no trace can record.
    if mode.startswith("traced") and "momentum=None" not in repr(case.create_model()):
        assert not outcome.fallbacks
        assert "local steps recorded" in outcome.executor


def test_the_comparison_detects_a_slightly_wrong_learning_rate():
    case = replace(generate_run(1)[0], dtype=torch.float32)
    found = run_plain_loop(replace(case, lr=1.002 * case.lr))
    assert "/models/0/0.weight" in find_unexplained_differences(case, found, keeps_models=False)
