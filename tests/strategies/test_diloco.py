from dataclasses import replace

import pytest
import torch

from fedlocal.builders.components import build_configured_strategy
from fedlocal.slots.compress import Cast
from fedlocal.slots.inner import StepRate
from tests.oracles import diloco as oracle
from tests.support.equal_weights import diloco
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.strategies_in_conf import composed

PROBLEM = least_squares()
ROUNDS = 6


@pytest.mark.extended
@pytest.mark.parametrize("period", [1, 4])
def test_follows_the_paper(period):
    result = simulate(PROBLEM, diloco(0.03, period), ROUNDS)
    x = oracle.diloco(
        PROBLEM.gradients, PROBLEM.start, [0.03] * ROUNDS, period, 0.7, 0.9, 0.1, (0.9, 0.95)
    )
    assert distance(result.params, x) < 1e-12
    assert distance(result.client_params, [x] * 5) < 1e-12


@pytest.mark.extended
def test_every_hyperparameter_counts():
    strategy = diloco(
        StepRate(0.05, {3: 0.2}),
        3,
        outer_lr=0.4,
        outer_momentum=0.6,
        weight_decay=0.5,
        betas=(0.7, 0.8),
    )
    result = simulate(PROBLEM, strategy, ROUNDS)
    rates = [0.05] * 3 + [0.01] * 3
    x = oracle.diloco(PROBLEM.gradients, PROBLEM.start, rates, 3, 0.4, 0.6, 0.5, (0.7, 0.8))
    assert distance(result.params, x) < 1e-12


@pytest.mark.extended
def test_clients_may_count_by_their_examples():
    result = simulate(PROBLEM, diloco(0.03, 4, weights="examples"), ROUNDS)
    rates, betas = [0.03] * ROUNDS, (0.9, 0.95)
    x = oracle.diloco(
        PROBLEM.gradients, PROBLEM.start, rates, 4, 0.7, 0.9, 0.1, betas, p=PROBLEM.by_examples
    )
    assert distance(result.params, x) < 1e-12
    assert distance(result.params, simulate(PROBLEM, diloco(0.03, 4), ROUNDS).params) > 1e-4


@pytest.mark.extended
def test_a_schedule_of_the_outer_step_size_counts_rounds():
    weight = torch.tensor(PROBLEM.start)
    outer = torch.optim.SGD([weight], 0.7, momentum=0.9, nesterov=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(outer, ROUNDS)
    for _ in range(ROUNDS):
        x = weight.numpy().copy()
        # From fresh moments, and to the plain mean.
        mean = oracle.diloco(PROBLEM.gradients, x, [0.03], 4, 1.0, 0.0, 0.1, (0.9, 0.95))
        weight.grad = torch.tensor(x - mean)
        outer.step()
        schedule.step()
    given = "strategy.lr=0.03", "H=4", f"rounds={ROUNDS}", "strategy.buffers=reset"
    given += ("strategy.weights=uniform",)
    strategy = build_configured_strategy(composed("strategy=diloco", "outer_rate=cosine", *given))
    assert distance(simulate(PROBLEM, strategy, ROUNDS).params, weight) < 1e-12
    with pytest.raises(ValueError, match=r"schedule of strategy.outer_lr, which strategies.local"):
        build_configured_strategy(composed("outer_rate=cosine"))


@pytest.mark.parametrize("option", ["momentum", "nesterov"])
def test_momentum_has_names_of_its_own(option):
    with pytest.raises(ValueError, match=f"diloco takes no {option}.*first of betas"):
        diloco(**{option: 0.9})


def test_both_links_are_compressed_as_given():
    links = {"uplink": Cast("fp4"), "downlink": Cast("bf16")}
    strategy = build_configured_strategy(
        composed(
            "strategy=diloco", "H=4", "uplink=fp4", "downlink=bf16", "strategy.weights=uniform"
        )
    )
    assert strategy == diloco(period=4, **links) == replace(diloco(period=4), **links)
