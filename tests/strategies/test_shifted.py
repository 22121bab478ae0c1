"""The methods with shifted links: diana, ef21, ef21_bc, scallion and marina."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from fedlocal.flower.user_app.strategy_checks import check_supports_user_loop
from fedlocal.rounds.messages.payload import pack_broadcast, unpack_broadcast
from fedlocal.slots.compress import (
    QSGD,
    Cast,
    ErrorFeedback,
    Identity,
    PerLayer,
    RandomK,
    ScaledSign,
    TernGrad,
    TopK,
    Triggered,
)
from fedlocal.slots.compress.shifted import ReceiverState, Shifted, ShiftedBroadcast
from fedlocal.slots.correction import NoCorrection
from tests.support.equal_weights import (
    diana,
    ef21,
    ef21_bc,
    local_sgd,
    marina,
    minibatch_sgd,
    scallion,
)
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.problems.ragged import simulation
from tests.support.runs import final
from tests.support.strategies.gaps import EXACT, gap
from tests.support.strategies.shifted import (
    PROBLEM,
    RANDOM,
    ROUNDS,
    X0,
    G,
    end,
)
from tests.support.strategies_in_conf import strategy_of


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy",
    [
        ef21(0.05, Identity()),
        ef21_bc(0.05, Identity(), Identity()),
        diana(0.05, Identity(), 0.5),
        marina(0.05, Identity(), 0.3),
        marina(0.05, RANDOM, 1.0),
    ],
    ids=["ef21", "ef21_bc", "diana", "marina", "marina always full"],
)
def test_where_nothing_is_lost_they_are_gradient_descent(strategy):
    x = X0
    for _ in range(ROUNDS):
        x = x - 0.05 * np.mean([gradient(x) for gradient in G], 0)
    assert distance(end(strategy), x) < 1e-12


@pytest.mark.parametrize("make", [ef21, diana])
def test_momentum_is_then_that_of_mini_batch_sgd(make):
    base = {"momentum": 0.6, "nesterov": True, "weight_decay": 0.1}
    assert gap(PROBLEM, make(0.02, Identity(), **base), minibatch_sgd(0.02, **base)) < EXACT


EXACT_ONES = {
    "diana": diana(0.25, RANDOM),
    "ef21": ef21(0.25, TopK(0.3)),
    "ef21_bc": ef21_bc(0.15, TopK(0.3), TopK(0.3)),
    "marina": marina(0.25, RANDOM),
    "scallion": scallion(0.12, 2, RANDOM),
}


@pytest.mark.parametrize("name", EXACT_ONES)
@pytest.mark.slow
def test_one_coordinate_of_three_leads_to_the_minimum(name):
    problem = least_squares((6, 9, 8), dim=3, spread=3.0)
    x = simulate(problem, EXACT_ONES[name], 200).params.numpy()
    gradients = np.array([gradient(x) for gradient in problem.gradients])
    assert np.abs(gradients.mean(0)).max() < 1e-8 < 1 < np.abs(gradients).max()


def test_a_node_that_holds_nothing_is_sent_the_shift_of_the_broadcast():
    sim = simulation(ef21_bc(0.1, TopK(0.3), TopK(0.3)))
    state = final(sim)
    data = pack_broadcast(sim, state, 0, send_full_model=True)
    held = unpack_broadcast(sim, data, 0, state.round_index, None)[0]
    assert isinstance(held, ReceiverState)
    model, shift = held
    assert torch.equal(model, state.server.anchor[0])
    assert torch.equal(shift.body, state.server.downlink.shift[0]) and shift.body.any()


@pytest.mark.parametrize("make", [diana, marina, scallion])
@pytest.mark.parametrize(
    "biased",
    [
        ErrorFeedback(TopK(0.1)),
        PerLayer(ScaledSign()),
        RandomK(0.1, unbiased=False),
        TernGrad(2.5),
        Cast("fp16"),
        Triggered(QSGD(4), 1.0),
    ],
    ids=repr,
)
def test_biased_compressors_are_refused(make, biased):
    with pytest.raises(ValueError, match=f"{make.__name__} needs an unbiased compressor"):
        make(uplink=biased)


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: diana(alpha=0), r"alpha must be in \(0, 1\], got 0"),
        (lambda: marina(probability=2), r"probability must be in \(0, 1\], got 2"),
        (lambda: ef21(uplink=PerLayer(ErrorFeedback(TopK(0.1)))), "give the compressor alone"),
        (lambda: end(ef21(), participation=0.6), "every client takes part"),
        (lambda: end(replace(diana(), uplink=RANDOM)), "would keep different shifts"),
        (lambda: end(replace(local_sgd(), uplink=Shifted(RANDOM))), "would keep different shifts"),
        (lambda: end(replace(ef21(), downlink=Shifted(RANDOM))), "take the other class"),
        (lambda: end(replace(local_sgd(), downlink=ShiftedBroadcast(RANDOM))), "strategy=ef21_bc"),
        (lambda: end(replace(marina(), correction=NoCorrection())), "leave correction= out"),
        (lambda: end(strategy_of("marina", "correction=sharpness_aware")), "leave correction= out"),
        (
            lambda: check_supports_user_loop(ef21()),
            "the same learning rates on the server and the clients",
        ),
    ],
)
def test_what_cannot_be_right_is_refused(make, said):
    with pytest.raises(ValueError, match=said):
        make()
