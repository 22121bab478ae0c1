"""Large cohorts have the numbers of small ones, and the same bits with and without a stack."""

import pickle
from dataclasses import dataclass, replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import fedlocal
import strategies
from fedlocal import Deadline, DropOut, Extension, Guard, Loop, Vmapped
from fedlocal.objective.objective import ModelOptions
from fedlocal.rounds.client.client import drop_optimizer_state, resets_optimizer_each_round
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.extensions.order import attach_extensions
from fedlocal.slots import Correction, ReadsSums
from fedlocal.slots.inner import SGD
from fedlocal.slots.mixing import (
    AdaptivelyClippedMean,
    MeanOfNoisyChanges,
    PrivateMean,
    TreeMean,
    WeightedMean,
)
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.period import Epochs
from fedlocal.slots.sampling import Oort
from fedlocal.vectors.trees import leaves, weighted_mean
from tests.support import fake_cuda
from tests.support.choices import sample
from tests.support.flower import rig
from tests.support.large_cohorts import as_if_large
from tests.support.problems import ragged
from tests.support.runs import final, held, largest_difference, served
from tests.support.strategies_in_conf import NAMES, one_of_each, strategy_of

pytestmark = pytest.mark.extended

# Numbers of two updates of the small model.
TWO = 2 * 57


@dataclass(frozen=True)
class Reads(Extension):
    """An extension of a user, which makes the round hold all updates."""

    def measure(self, sim, now, due):
        assert now.received is None or all(map(torch.is_tensor, leaves(now.received.uploads)))
        return {}


def with_stack(sim):
    return attach_extensions(
        sim, [each for each in sim.extensions if hasattr(each, "options")] + [Reads()]
    )


def assert_same_bits(one, other):
    assert all(torch.equal(a, b) for a, b in zip(leaves(one), leaves(other), strict=True))


def check_paths(make, block):
    """Compare a streamed run with one that holds a stack, and with the path of small cohorts."""
    small = final(sim := make())
    with as_if_large(block):
        streamed, stacked = final(make()), final(with_stack(make()))
    assert_same_bits(held(streamed), held(stacked))
    server, clients = held(small)
    # Only a small run stores the buffers that every round resets.
    expected = (
        server,
        drop_optimizer_state(clients) if resets_optimizer_each_round(sim.strategy) else clients,
    )
    pairs = zip(leaves(held(streamed)), leaves(expected), strict=True)
    assert max(float((x - y).abs().max()) for x, y in pairs if x.numel()) < 1e-12
    assert (streamed.uplink_bytes, streamed.sim_seconds) == (small.uplink_bytes, small.sim_seconds)


METHODS = one_of_each("mixing", "correction", "inner", "uplink")
# Their components read the sums in ways of their own. The next test has FedCM and FedNova.
READERS = """afl anytime_minibatch decoupled_diloco demo des_loc diana fedacg fedlin fedsmoo
hierarchical_fedavg marina mime qffl scaffold scallion"""
# An optimizer with buffers, asynchronous rounds, adapters, and clients with models of their own.
KINDS = "adamw", "fedbuff", "flora", "choco_sgd", "easgd", "k_gt", "sgp"


@pytest.mark.parametrize("name", sample(METHODS, 100, keep=[*READERS.split(), *KINDS]))
def test_every_method(name):
    runtime, block = ((Loop(), 1), (Vmapped(2), TWO), (Vmapped(), 1))[NAMES.index(name) % 3]
    check_paths(lambda: ragged.simulation(strategy_of(name), runtime), block)


@pytest.mark.each_value
@pytest.mark.parametrize("block", [1, TWO])
@pytest.mark.parametrize("name", ["fedavg", "scaffold", "fednova", "fedcm"])
def test_sampled_clients_with_unequal_steps_and_batch_norm(name, block):
    strategy = replace(getattr(strategies, name)(0.05), period=Epochs(2))

    def make():
        torch.manual_seed(0)
        # Its batches cannot be padded, so groups do not arrive in the order of the sum.
        model = nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.Linear(6, 3))
        return ragged.simulation(strategy, Vmapped(2), 4, 0.8, faults=DropOut(0.2), model=model)

    check_paths(make, block)


@pytest.mark.each_value(keep=["1-runtime0-1"])
@pytest.mark.parametrize(("runtime", "block"), [(Loop(), 1), (Vmapped(2), TWO)])
@pytest.mark.parametrize("clusters", [1, 3])
def test_clients_that_choose_a_model(clusters, runtime, block):
    strategy = strategies.ifca(0.05, 2, clusters, spread=0.5)
    assert list_individual_update_readers(ragged.simulation(strategy)) == []
    check_paths(lambda: ragged.simulation(strategy, runtime, participation=0.8), block)


def test_an_outer_optimizer_reads_the_models_that_clients_chose():
    @dataclass(frozen=True)
    class Reading(OuterSGD):
        def step(self, gradient, state, info):
            return super().step(gradient * info.read.abs().mean(), state, info)

    strategy = replace(strategies.ifca(0.05, 2, spread=0.5), outer=Reading())
    check_paths(lambda: ragged.simulation(strategy), 1)


@pytest.mark.each_value(keep=["<class 'fedlocal.slots.mixing.private.AdaptivelyClippedMean'>-114"])
@pytest.mark.parametrize("block", [1, TWO])
@pytest.mark.parametrize(
    "mean", [PrivateMean, AdaptivelyClippedMean, MeanOfNoisyChanges, TreeMean], ids=str
)
def test_private_means(mean, block):
    # About half of the updates are longer.
    mixing = mean(clip=0.08, noise=0.1, expected=4.0, num_clients=len(ragged.SIZES))
    strategy = replace(strategies.fedavg(0.05, 2), mixing=mixing)
    assert list_individual_update_readers(ragged.simulation(strategy)) == []
    check_paths(lambda: ragged.simulation(strategy, participation=0.8), block)


def test_a_private_mean_counts_an_update_that_is_not_finite_as_zero():
    def run():
        clients = ragged.ragged_clients()
        clients[3][0].mul_(1e38)
        given = {"mixing": PrivateMean(clip=0.1, noise=0.0), "progress": False}
        return fedlocal.simulate(ragged.small_model(), clients, strategies.fedavg(1e3), 1, **given)

    with as_if_large():
        large = run().params
    assert large.isfinite().all()
    torch.testing.assert_close(large, run().params)


def test_a_subclass_of_a_private_mean_gets_the_stack():
    class Own(PrivateMean):
        pass

    strategy = replace(strategies.fedavg(0.01, 2), mixing=Own())
    assert list_individual_update_readers(ragged.simulation(strategy)) == ["mixing=Own"]


def test_a_sampling_that_observes_norms():
    strategy = replace(strategies.fedavg(0.05, 2), sampling=Oort())
    check_paths(lambda: ragged.simulation(strategy, participation=0.6), 1)


@pytest.mark.parametrize(
    "options",
    [
        {"guard": Guard("skip")},
        {"guard": Guard("clip", norm=1e6)},
        {"guard": Guard(factor=1e6)},
        {"deadline": Deadline(1e6, "next_round")},
        {"diagnostics": ("drift_norm",)},
    ],
    ids=str,
)
def test_options_that_change_nothing_keep_the_bits(options):
    sim = ragged.simulation(strategies.fedavg(0.05, 2), dtype=torch.float32)
    with as_if_large():
        assert_same_bits(held(final(ragged.with_options(sim, **options))), held(final(sim)))


def test_a_guard_that_clips():
    sim = ragged.simulation(strategies.fedavg(0.05, 2))
    clipped = ragged.with_options(sim, guard=Guard("clip", norm=0.01))
    small = final(clipped)
    with as_if_large():
        assert largest_difference(final(clipped), small) < 1e-12
    assert largest_difference(final(sim), small) > 1e-3


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("scaffold", marks=pytest.mark.slow),
        "double_compression",
        "mime",
        "adamw",
        "qffl",
    ],
)
def test_flower_has_the_same_bits(name):
    sim = ragged.simulation(strategy_of(name), dtype=torch.float32)
    with as_if_large():
        (_, there, _), here = rig.Rig(sim, 2).run(), final(sim)
    assert_same_bits(served(there), served(here))


def simulate(strategy, rounds=4, **given):
    given = {"batch_size": 6, "progress": False, "device": "cpu"} | given
    return fedlocal.simulate(
        ragged.small_model(), ragged.ragged_clients(), strategy, rounds, **given
    )


@pytest.mark.parametrize("spills", [False, True])
def test_a_resume_has_the_same_bits(tmp_path, spills):
    strategy = strategies.scaffold(0.05, 2, momentum=0.5)
    given = {"participation": 0.6, "spill": str(tmp_path) if spills else None}
    with as_if_large():
        whole = simulate(strategy, **given)
        simulate(strategy, 2, resume=tmp_path / "run", **given)
        resumed = simulate(strategy, resume=tmp_path / "run", **given)
    assert_same_bits((resumed.params, resumed.client_states), (whole.params, whole.client_states))


@pytest.mark.parametrize(
    "name",
    [pytest.param("sparta", marks=pytest.mark.slow), "ditto", "fine_tuned", "d_psgd", "ifca"],
)
def test_the_models_of_clients_and_their_file(name, tmp_path):
    def run(folder):
        given = {"dtype": torch.float64, "evaluate": fedlocal.Evaluate(clients=True)}
        result = simulate(strategy_of(name), **given)
        return result, load_file(result.save(tmp_path / folder) / "personal.safetensors")

    small, expected = run("small")
    torch.testing.assert_close(expected, small.personal_tensors(), rtol=0, atol=0)
    with as_if_large(TWO):
        large, found = run("large")
        one, copied = large.client_model(3), pickle.loads(pickle.dumps(large))
    close = {"rtol": 0, "atol": 1e-12}
    torch.testing.assert_close(found, expected, **close)
    torch.testing.assert_close(one.state_dict(), small.client_model(3).state_dict(), **close)
    torch.testing.assert_close(large.params, small.params, **close)
    for result in (large, copied):
        torch.testing.assert_close(result.client_params, small.client_params, **close)
    for ours, theirs in zip(large.client_scores, small.client_scores, strict=True):
        assert ours == pytest.approx(theirs, abs=1e-12)


def test_personal_parameters():
    options = ModelOptions(personal=["2"])
    check_paths(
        lambda: ragged.simulation(strategies.fedavg(0.05, 2, momentum=0.5), options=options), 1
    )


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("scaffold", marks=pytest.mark.slow),
        "qsparse_local_sgd",
        pytest.param("adamw", marks=pytest.mark.slow),
        pytest.param("mime", marks=pytest.mark.slow),
        "sparta",
    ],
)
def test_on_another_device(name):
    with as_if_large(TWO), fake_cuda.present(float64=False):
        ours = simulate(strategy_of(name), 2, device="gpu").params.cpu()
    torch.testing.assert_close(ours, simulate(strategy_of(name), 2).params)


@dataclass(frozen=True)
class Largest(WeightedMean):
    """It overrides `mix`, and has a helper with the name of the hook."""

    def sum_weights(self):
        return 2.0

    def mix(self, state, anchor, received, clients, info):
        return self.sum_weights() * received.amax(0, keepdim=True), state


@dataclass(frozen=True)
class BySteps(Correction, ReadsSums):
    """It opts in; its control is the sum of the updates, each times its client's steps."""

    def control(self, x):
        return torch.zeros_like(x)

    def sum_weights(self, state, clients, info):
        return (info.steps,)

    def combine(self, control, reports, received, info):
        return weighted_mean(received, info.steps)


def test_a_subclass_that_overrides_mix_gets_the_stack():
    strategy = replace(strategies.fedavg(0.01, 2), mixing=Largest("examples"))
    assert list_individual_update_readers(ragged.simulation(strategy)) == ["mixing=Largest"]
    check_paths(lambda: ragged.simulation(strategy), 1)


def test_a_users_component_opts_in():
    strategy = replace(strategies.fedavg(0.01), correction=BySteps(), period=Epochs(2))
    assert list_individual_update_readers(ragged.simulation(strategy)) == []
    check_paths(lambda: ragged.simulation(strategy), 1)


@pytest.mark.parametrize("name", ["scaffold", "fednova", "fedcm", "anytime_minibatch"])
def test_tiny_learning_rates_do_not_overflow_in_float16(name):
    strategy = replace(strategy_of(name), inner=SGD(1e-6, "reset"))
    assert simulate(strategy, 2, dtype=torch.float16).divergence == ""
