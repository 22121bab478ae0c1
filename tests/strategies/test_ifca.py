from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch

from fedlocal import Evaluate
from fedlocal.slots.mixing import Median
from strategies import fedavg, ifca
from strategies.ifca import ClusterMeans
from tests.support.equal_weights import scaffold
from tests.support.problems.least_squares import (
    RUNTIMES,
    Problem,
    distance,
    least_squares,
    simulate,
)

CENTRES = (0.0, 0.5, 4.0, 5.0)
# f_i(w) = (w - a_i)^2 / 2, with two equal examples, of which one may be held out.
GROUPS = Problem(
    features=(np.ones((2, 1)),) * 4,
    targets=tuple(np.full((2, 1), a) for a in CENTRES),
    start=np.ones(1),
    widths=(1, 1),
    gradients=tuple((lambda w, a=a: w - a) for a in CENTRES),
)


@dataclass(frozen=True)
class Begun(ClusterMeans):
    """Models that begin at given numbers."""

    spread: float | None = 1.0
    at: tuple[float, ...] = (1.0, 3.0)

    def anchor(self, x, num_clients):
        return torch.tensor(self.at, dtype=x.dtype)[:, None].repeat(1, len(x))


def begun(*at, lr=0.1, period=1):
    return replace(ifca(lr, period), mixing=Begun("uniform", len(at), at=at))


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_worked_example(runtime):
    result = simulate(GROUPS, begun(1.0, 3.0), 1, runtime=runtime)
    assert result.server_state.mixing.last.tolist() == [0, 0, 1, 1]
    assert distance(result.server_state.anchor[:, 0], [0.925, 3.15]) < 1e-12


def test_equal_models_do_not_separate_while_training_helps_everyone():
    far = replace(GROUPS, start=np.array([-3.0]))
    ours = simulate(far, begun(-3.0, -3.0), 5)
    assert ours.server_state.mixing.last.tolist() == [0] * 4
    assert ours.server_state.anchor[1].item() == -3
    assert distance(ours.params, simulate(far, fedavg(0.1, 1), 5).params) < 1e-12


def test_the_first_changes_make_the_models():
    result = simulate(GROUPS, ifca(0.1, 1), 1)
    assert result.server_state.mixing.last.tolist() == [0, 0, 1, 1]
    assert distance(result.server_state.anchor[:, 0], [0.925, 1.35]) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("participation", [1.0, 0.6])
def test_follows_the_paper(participation):
    problem, centres = least_squares(), [np.full(7, at) for at in (-1.0, 0.0, 1.0)]
    strategy = replace(ifca(0.05, 4), mixing=Begun("examples", 3, at=(-1.0, 0.0, 1.0)))
    result = simulate(problem, strategy, 4, participation=participation)
    data = [*zip(problem.features, problem.targets, strict=True)]
    for record in result.ledger.records:
        ends = [[] for _ in centres]
        for k in record.clients:
            a, b = data[k]
            chosen = np.argmin([((a @ w - b[:, 0]) ** 2).mean() for w in centres])
            w = centres[chosen]
            for _ in range(4):
                w = w - 0.05 * problem.gradients[k](w)
            ends[chosen].append((len(a), w))
        for j, own in enumerate(ends):
            if own:
                centres[j] = np.average([w for _, w in own], axis=0, weights=[n for n, _ in own])
    assert distance(result.server_state.anchor, centres) < 1e-12


@pytest.mark.extended
def test_one_cluster_is_fedavg_to_the_bit():
    options = {"batch_size": 3, "participation": 0.6}
    problem = least_squares()
    ours, theirs = (simulate(problem, s, 3, **options) for s in (ifca(clusters=1), fedavg()))
    assert torch.equal(ours.params, theirs.params)
    for key in ("uplink_bytes", "downlink_bytes", "train_loss"):
        assert [row[key] for row in ours.history] == [row[key] for row in theirs.history]


def test_all_models_are_sent_and_a_choice_comes_back():
    ours, theirs = (simulate(GROUPS, s, 2).ledger for s in (begun(1.0, 2.0, 3.0), fedavg(0.1, 1)))
    assert ours.downlink_bytes == 3 * theirs.downlink_bytes
    # Two bits are a byte.
    assert ours.uplink_bytes - theirs.uplink_bytes == 2 * 4


def test_clients_are_evaluated_on_the_model_that_they_would_choose():
    # A single client takes part.
    result = simulate(
        GROUPS, begun(0.0, 5.0), 1, participation=0.25, evaluate=Evaluate(clients=True)
    )
    assert [row["cluster"] for row in result.client_scores] == [0, 0, 1, 1]
    anchor = result.server_state.anchor
    assert torch.equal(result.client_params, anchor[[0, 0, 1, 1]])
    for row, a, x in zip(result.client_scores, CENTRES, result.client_params, strict=True):
        assert row["loss"] == pytest.approx((x.item() - a) ** 2 / 2)


def test_models_that_begin_at_random_follow_the_seed():
    x = torch.tensor([1.0, -10.0])
    one, same, other = (ClusterMeans("uniform", 3, 0.1, s).anchor(x, 9) for s in (0, 0, 1))
    assert torch.equal(one, same)
    assert torch.equal(one[0], x)
    assert not torch.equal(one[1:], other[1:])
    assert ((one - x).abs() < 0.5 * x.abs()).all()
    assert ClusterMeans("uniform", 2, 0.1).anchor(torch.zeros(2), 9)[1].all()


def test_what_does_not_fit_is_refused():
    with pytest.raises(ValueError, match=r"clusters must be a whole number >= 1, got 0"):
        ifca(clusters=0)
    with pytest.raises(ValueError, match=r"spread must be positive, got 0"):
        ifca(spread=0)
    with pytest.raises(ValueError, match=r"clusters=3 and 2 clients in a round: .* take at most 2"):
        simulate(GROUPS, ifca(clusters=3), 1, participation=0.5)
    with pytest.raises(ValueError, match=r"clusters=5 is more than the 4 clients"):
        simulate(GROUPS, ifca(clusters=5, spread=0.1), 1)
    with pytest.raises(
        ValueError, match=r"averages the models of clients that all start from its global model"
    ):
        replace(scaffold(), mixing=ClusterMeans())
    with pytest.raises(ValueError, match="is part of this method"):
        ifca().beside(Median(), None)
