"""VRL-SGD with compression in both directions."""

from dataclasses import replace

import numpy as np
import pytest

from fedlocal.slots.compress import ErrorFeedback, Identity, TopK
from fedlocal.slots.correction import Chain, Proximal
from fedlocal.slots.inner import StepRate
from strategies import double_compression, scaffnew, vrl_sgd
from strategies.vrl_sgd import DriftCorrection
from tests.oracles.compressors import identity, top_k
from tests.oracles.vrl_sgd import compressed_vrl_sgd
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.runtime import rank_runs

PROBLEM = least_squares(sizes=(30, 45, 20, 60), dim=20)
TENTH = ErrorFeedback(TopK(0.1))
BOTH_WAYS = {"uplink": TENTH, "downlink": TENTH}


def run_oracle(rates, up, drift_rate, p=PROBLEM.uniform, beta=0.0):
    return compressed_vrl_sgd(
        PROBLEM.gradients, PROBLEM.start, rates, 2, up, top_k(0.1), drift_rate, p, beta
    )


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_oracle(runtime):
    lr = StepRate(0.05, {3: 0.1})
    strategy = vrl_sgd(lr, 2, momentum=0.5, weights="examples", **BOTH_WAYS)
    x = run_oracle([0.05] * 3 + [0.005] * 3, top_k(0.1), 0.1, PROBLEM.by_examples, beta=0.5)
    assert distance(simulate(PROBLEM, strategy, 6, runtime=runtime).params, x) < 1e-12


@pytest.mark.parametrize(("stated", "rate"), [(None, 1), (0.3, 0.3)])
def test_a_chain_with_a_dense_uplink_follows_the_oracle(stated, rate):
    strategy = vrl_sgd(
        0.05, 2, drift_rate=stated, uplink=Identity(), downlink=TENTH, weights="uniform"
    )
    strategy = replace(strategy, correction=Chain(Proximal(0.0), strategy.correction))
    x = run_oracle([0.05] * 5, identity, rate)
    assert distance(simulate(PROBLEM, strategy, 5).params, x) < 1e-12


def test_rounds_at_a_learning_rate_of_zero_only_send_the_residuals():
    strategy = vrl_sgd(StepRate(0.05, {2: 0.0}), 2, **BOTH_WAYS, weights="uniform")
    x = run_oracle([0.05, 0.05, 0, 0], top_k(0.1), 0.1)
    assert distance(simulate(PROBLEM, strategy, 4).params, x) < 1e-12


def test_sends_as_much_as_double_compression():
    ours, theirs = (
        simulate(PROBLEM, build(0.05, 2, **BOTH_WAYS), 3).ledger
        for build in (vrl_sgd, double_compression)
    )
    assert (ours.uplink_bytes, ours.downlink_bytes) == (theirs.uplink_bytes, theirs.downlink_bytes)


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, marks=pytest.mark.slow),
        pytest.param({"lr": StepRate(0.2, {10: 0.1})}, marks=pytest.mark.slow),
        pytest.param({"weights": "examples"}, marks=pytest.mark.slow),
        pytest.param({"lr": 0.01, "momentum": 0.5, "buffers": "average"}, marks=pytest.mark.slow),
        {"lr": StepRate(0.15, {10: 0.1}), "weights": "examples", "momentum": 0.9},
    ],
    ids=" ".join,
)
def test_reaches_the_optimum(options):
    p = PROBLEM.by_examples if "weights" in options else PROBLEM.uniform
    scales = np.repeat(np.sqrt(p / PROBLEM.sizes), PROBLEM.sizes)[:, None]
    x, y = np.concatenate(PROBLEM.features), np.concatenate(PROBLEM.targets)
    optimum = np.linalg.lstsq(scales * x, scales * y, rcond=None)[0][:, 0]
    strategy = vrl_sgd(**{"lr": 0.02, "period": 2} | options, **BOTH_WAYS)
    assert distance(simulate(PROBLEM, strategy, 800).params, optimum) < 1e-6


@pytest.mark.extended
def test_a_resumed_run_with_batch_norm_has_equal_weights(tmp_path):
    case = {"strategy": vrl_sgd(0.1, 2, **BOTH_WAYS), "model": rank_runs.normalized}
    rank_runs.simulate(case, is_shared=False, rounds=2, resume=tmp_path)
    resumed = rank_runs.simulate(case, is_shared=False, rounds=4, resume=tmp_path)
    assert resumed.params.equal(rank_runs.simulate(case, is_shared=False, rounds=4).params)


class OwnDrift(DriftCorrection):
    pass


@pytest.mark.parametrize("correction", [OwnDrift(), Chain(OwnDrift()), scaffnew().correction])
def test_a_subclass_may_have_another_rule_and_stays_refused(correction):
    with pytest.raises(ValueError, match="every client receives the global model exactly"):
        replace(vrl_sgd(**BOTH_WAYS), correction=correction)


@pytest.mark.slow
def test_the_correction_pays_on_the_digits(summary):
    def compute_mean_loss(strategy, ratio=None):
        links = [
            override
            for link in ("uplink", "downlink")
            for override in (f"{link}=topk", f"{link}.compressor.ratio={ratio}")
        ]
        common = "partition=label_blocks", "evaluate.every=100", *(links if ratio else [])
        runs = (
            summary(
                f"strategy={strategy}", f"seed={seed}", *common, name=f"{strategy}{ratio}_{seed}"
            )
            for seed in range(5)
        )
        return np.mean([run["train_loss"] for run in runs])

    middle = (compute_mean_loss("local_sgd") + compute_mean_loss("vrl_sgd")) / 2
    assert compute_mean_loss("vrl_sgd", 0.1) <= middle
    assert compute_mean_loss("vrl_sgd", 0.01) <= 1.2 * compute_mean_loss("local_sgd", 0.01)
