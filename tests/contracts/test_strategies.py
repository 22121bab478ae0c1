"""What every strategy of conf/strategy must hold to. No exception by name."""

import pickle
from dataclasses import replace

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Clients, Loop, Vmapped
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.slots.compress import Identity, Masked
from fedlocal.slots.compress.shifted import Shifted
from fedlocal.vectors.trees import leaves, tree_map
from tests.support.choices import sample
from tests.support.problems import ragged
from tests.support.problems.ragged import SIZES, model_for, ragged_clients, small_model
from tests.support.runs import advanced, final, held, largest_difference
from tests.support.strategies_in_conf import NAMES, one_of_each, strategy_of

pytestmark = pytest.mark.extended


def simulation(name: str, runtime=None, participation: float = 1.0, dtype=torch.float64):
    return ragged.simulation(
        strategy_of(name),
        runtime or Vmapped(),
        participation=participation,
        dtype=dtype,
        every=1,
    )


# Of the module, so that one strategy's tests follow each other and share its run.
@pytest.fixture(scope="module", params=NAMES)
def name(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def reference(name):
    """The simulation and its states before and after each round, all clients at once."""
    sim = simulation(name)
    states = [init_run_state(sim)]
    for _ in range(sim.rounds):
        states.append(advanced(sim, states[-1], 1))
    return sim, states


def test_file_function_and_conf_share_a_name(name):
    assert getattr(strategies, name).__name__ == name
    assert getattr(strategies, name).__module__ == f"strategies.{name}"


def test_is_a_value(name):
    strategy = strategy_of(name)
    again = pickle.loads(pickle.dumps(strategy))
    # Composed anew.
    assert again == strategy == strategy_of.__wrapped__(name)
    assert hash(again) == hash(strategy)
    assert type(strategy).__name__ in repr(strategy)


def test_loop_and_vmapped_agree(name, reference):
    together, (*_, vmapped) = reference
    loop = final(simulation(name, Loop()))
    # Else both would have run the same way.
    assert "one client at a time" not in together.runner.about
    assert largest_difference(vmapped, loop) < 1e-12
    assert vmapped.uplink_bytes == loop.uplink_bytes
    assert vmapped.downlink_bytes == loop.downlink_bytes
    assert vmapped.sim_seconds == loop.sim_seconds


def test_training_moves_the_model(reference):
    sim, (*_, end) = reference
    assert float((end.server.anchor[0] - sim.start).abs().max()) > 1e-4


@pytest.mark.parametrize(
    "name",
    sample(one_of_each("correction", "mixing"), 47, keep=["scaffold", "mime", "qg_dsgdm"]),
    indirect=True,
)
def test_grouping_changes_nothing(name, reference):
    # Groups of two leave one client over; other sizes take their turn.
    clients_per_batch = (2, 1, 2, 3)[NAMES.index(name) % 4]
    groups = final(simulation(name, Vmapped(clients_per_batch)))
    assert largest_difference(groups, reference[1][-1]) < 1e-12


@pytest.mark.parametrize(
    "name",
    sample(
        one_of_each("correction", "uplink", "mixing"),
        24,
        keep=["scaffold", "feddyn", "fedvarp", "easgd", "fedbuff", "overlap_local_sgd"],
    ),
    indirect=True,
)
def test_loop_and_vmapped_agree_on_sampled_clients(name):
    try:
        strategy_of(name).check_participation(0.5)
    except ValueError as refusal:
        assert "every client takes part" in str(refusal) or "no cohorts" in str(refusal)
        return
    both = [final(simulation(name, runtime, participation=0.5)) for runtime in (Vmapped(), Loop())]
    assert largest_difference(*both) < 1e-12


def check_rounds(sim):
    """Run to the end, and compare what goes into each round with what it was, and comes out."""
    state, data = init_run_state(sim), sim.objective.x.clone()
    for _ in range(sim.rounds):
        before = tree_map(torch.clone, held(state))
        after, _, _ = run_single_round(sim, state)
        for was, now, new in zip(*map(leaves, (before, held(state), held(after))), strict=True):
            assert torch.equal(was, now)
            assert (new.shape, new.dtype) == (was.shape, was.dtype)
        state = after
    assert torch.equal(data, sim.objective.x)


@pytest.mark.parametrize(
    "name", one_of_each("inner", "correction", "uplink", "mixing", "outer"), indirect=True
)
def test_nothing_handed_in_is_changed_and_no_shape_or_dtype(name):
    # vmap changes a batched input in place without a word, so look.
    check_rounds(simulation(name, dtype=torch.float32))


@pytest.mark.parametrize("name", sample(NAMES, 47, keep=["power_sgd"]), indirect=True)
def test_nothing_handed_in_is_changed_in_the_loop(name):
    check_rounds(simulation(name, Loop(), dtype=torch.float32))


def test_a_pickled_run_goes_on_to_the_same_bits(reference):
    sim, states = reference
    done, straight = sim.rounds // 2, states[-1]
    resumed = advanced(sim, pickle.loads(pickle.dumps(states[done])), sim.rounds - done)
    assert largest_difference(resumed, straight) == 0
    assert resumed.uplink_bytes == straight.uplink_bytes
    assert resumed.sim_seconds == straight.sim_seconds


ON_IDENTICAL = "demo fedexp fedlesam hierarchical_fedavg noloco overlap_local_sgd sgp sign_sgd"


@pytest.mark.parametrize(
    "name",
    sample(one_of_each("correction", "uplink", "mixing"), 47, keep=ON_IDENTICAL.split()),
    indirect=True,
)
def test_identical_clients_stay_identical(name):
    if name == "halos":
        pytest.skip("its servers step between arrivals of one instant")
    x, y = ragged_clients()[0]
    sim = replace(simulation(name), client_test=None)
    same = Clients.of([(x.double(), y)] * 4)
    sim = replace(
        sim, clients=same, objective=replace(sim.objective, x=same.x, y=same.y), batch_size=None
    )
    uplink = sim.strategy.uplink
    if uplink.noise_size(len(sim.start)) and not isinstance(uplink, Masked):
        # Noise is a client's own; without it the rest of the strategy must hold.
        exact = replace(sim.strategy, uplink=Identity())
        if isinstance(uplink, Shifted):
            link = replace(uplink, compressor=Identity())
            exact = replace(exact, uplink=link, mixing=replace(exact.mixing, uplink=link))
        sim = replace(sim, strategy=exact)
    state = final(sim)
    for tensor in leaves(state.clients.everyone()):
        assert float((tensor - tensor[:1]).abs().max() if tensor.numel() else 0.0) < 1e-12
    assert sim.population.collect_models(sim, state).shape == (4, len(sim.start))


@pytest.mark.parametrize(
    "name",
    sample(NAMES, len(NAMES), keep=["fedala", "fedbuff", "fedproto", "flora", "k_gt", "local_sgd"]),
    indirect=True,
)
def test_result_is_what_the_api_promises(name):
    strategy = strategy_of(name)
    result = fedlocal.simulate(
        model_for(strategy), ragged_clients(), strategy, rounds=2, batch_size=4, device="cpu"
    )
    if strategy.mixing.exchanges is None and strategy.adapters is None:
        size = sum(p.numel() for p in small_model().parameters())
        assert result.params.shape == (size,)
        assert result.client_params.shape == (len(SIZES), size)
        assert torch.equal(nn.utils.parameters_to_vector(result.model.parameters()), result.params)
    assert [row["round"] for row in result.history] == list(range(1, len(result.history) + 1))
    assert result.ledger.uplink_bytes == result.history[-1]["uplink_bytes"]
