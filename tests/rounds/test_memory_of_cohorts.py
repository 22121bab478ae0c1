"""Each further client of a large cohort adds its state, and no tensor changes once handed over."""

import gc
from dataclasses import dataclass, replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Callback, Checkpointing, ClientPrivacy, Extension, Guard, Loop, Vmapped
from fedlocal.rounds.cohorts.client_table import ClientTable, TableWriter
from fedlocal.rounds.cohorts.memory_needs import list_components_needing_each_update
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.runs.trainers import run_to_completion
from fedlocal.slots import Timing
from fedlocal.slots.compress import QSGD, ErrorFeedback, TopK
from fedlocal.slots.mixing import Median
from fedlocal.utils.machine import buffer_pool
from fedlocal.utils.machine.buffer_pool import BufferPool, remap_if_all_zero
from fedlocal.vectors.trees import leaves, tree_map
from strategies.scaffold import ControlVariates
from tests.support.choices import sample
from tests.support.large_cohorts import PeakBytes, as_if_large
from tests.support.problems import ragged
from tests.support.strategies_in_conf import ANY_MODEL, one_of_each, strategy_of

SYNCHRONOUS = [name for name in ANY_MODEL if strategy_of(name).timing is not Timing.ASYNCHRONOUS]
SUMMING = [
    name for name in SYNCHRONOUS if not list_components_needing_each_update(strategy_of(name))
]
# Clients move towards models of their own, or the server reads or remembers each update.
STACKED = """beer choco_sgd cooperative_sgd d2 d_pasgd d_psgd dynamic_averaging eager_diloco easgd
fedproto fedvarp ifca k_gt local_only mifa moniqua noloco overlap_local_sgd
qg_dsgdm relay_sgd sgp sign_sgd slowmo_sgp sparq_sgd squarm_sgd"""
FEW, MANY = 4, 10


def per_client(strategy, folder, runtime=None, rounds=2, **given):
    """Return the copies of the model that a further client adds to the peak, and its state."""
    peaks = []
    for count in (FEW, MANY):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 64), nn.Linear(64, 64), nn.Linear(64, 2))
        model.tried_once = True
        clients = [(torch.randn(4, 4), torch.randint(2, (4,))) for _ in range(count)]
        given |= {"runtime": runtime or Loop(), "progress": False, "resume": folder / str(count)}
        gc.collect(1)
        with as_if_large(pooled=False), PeakBytes() as counted:
            result = fedlocal.simulate(model, clients, strategy, rounds, 2, **given)
            result.save(folder / "result")
        peaks.append(counted.peak / result.params.nbytes)
    state = sum(tensor.nbytes for tensor in leaves(result.clients.fresh)) / result.params.nbytes
    return (peaks[1] - peaks[0]) / (MANY - FEW), state


def test_the_methods_that_hold_a_stack():
    assert sorted({*SYNCHRONOUS} - {*SUMMING}) == STACKED.split()


METHODS = one_of_each("mixing", "correction", "companion", among=SUMMING)
# A sum of gradients, a second model, and an exchange before the steps. `test_with_options` has
# control variates and regions.
KINDS = "anytime_minibatch", "ditto", "mime"


@pytest.mark.extended
@pytest.mark.parametrize("name", sample(METHODS, 12, keep=KINDS))
def test_a_client_adds_its_state(name, tmp_path):
    added, state = per_client(strategy_of(name, "H=2"), tmp_path)
    assert state - 0.5 < added <= state + 0.5


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "given", "state"),
    [
        (strategies.fedavg(0.1, 1, momentum=0.9), {}, 0),
        (strategies.vrl_sgd(0.1, 1), {"runtime": Vmapped(2), "on_round": lambda row: None}, 2),
        (replace(strategies.fedavg(0.1, 1), uplink=QSGD()), {"runtime": Vmapped(1)}, 0),
        pytest.param(
            replace(strategies.fedavg(0.1, 1), uplink=ErrorFeedback(TopK(0.5))),
            {},
            1,
            marks=pytest.mark.slow,
        ),
        (strategies.scaffold(0.1, 1), {"guard": Guard(factor=100)}, 1),
        (strategies.hierarchical_fedavg(0.1, 1, global_every=1), {"runtime": Vmapped(2)}, 0),
        (replace(strategies.hierarchical_fedavg(0.1, 1), uplink=ErrorFeedback(TopK(0.5))), {}, 1),
        pytest.param(strategies.ifca(0.1, 1, spread=0.1), {}, 0, marks=pytest.mark.slow),
        (strategies.ifca(0.1, 1, spread=0.1), {"runtime": Vmapped(2)}, 0),
        (strategies.fedavg(0.1, 1), {"privacy": ClientPrivacy(noise=0.01)}, 0),
        (strategies.scaffold(0.1, 1), {"privacy": ClientPrivacy(noise=0.01, clip="adaptive")}, 1),
        (strategies.fedavg(0.1, 1), {"privacy": ClientPrivacy(noise=0.01, place="clients")}, 0),
    ],
)
def test_with_options(strategy, given, state, tmp_path):
    added, stored = per_client(strategy, tmp_path, **given)
    assert stored == pytest.approx(state, abs=0.01)
    assert added <= state + 0.5


@pytest.mark.extended
def test_an_evaluation_copies_no_personal_parameters(tmp_path):
    added, state = per_client(strategies.fedavg(0.1, 1), tmp_path, personal=["1"])
    assert state > 9 and added <= state + 0.5


@pytest.mark.extended
def test_old_states_of_sampled_clients_are_freed(tmp_path):
    added, _ = per_client(strategies.scaffold(0.1, 1), tmp_path, Vmapped(2), 6, participation=0.75)
    assert added <= 1.5


@pytest.mark.extended
def test_a_reader_of_single_updates_holds_one_stack(tmp_path):
    added, _ = per_client(strategies.fedavg(0.1, 1), tmp_path, guard=Guard("skip"))
    assert 1 <= added <= 1.5


def simulate(strategy, clients=None, **given):
    clients = clients or ragged.ragged_clients()
    with as_if_large():
        return fedlocal.simulate(
            ragged.small_model(), clients, strategy, 4, 6, progress=False, **given
        )


@pytest.mark.parametrize("mixing", [None, Median()])
def test_the_guard_names_a_diverged_client(mixing):
    clients = ragged.ragged_clients()
    clients[3][0].mul_(1e30)
    model, strategy = nn.Linear(5, 3), strategies.fedavg(1e12, 1)
    with as_if_large():
        result = fedlocal.simulate(model, clients, strategy, 2, progress=False, mixing=mixing)
    assert result.divergence.startswith("the update of client 3 is not finite")


def test_the_guard_names_a_long_update():
    clients = ragged.ragged_clients()
    clients[1][0].mul_(1e4)
    with as_if_large():
        result = fedlocal.simulate(
            nn.Linear(5, 3), clients, strategies.fedavg(0.1, 1), 2, guard=Guard(factor=50)
        )
    assert result.divergence.startswith(
        "the update of client 1 is not finite or much larger in norm"
    )


class Seen:
    """Keeps what it is given, and a copy of its tensors at that time."""

    def __init__(self):
        self.kept = []

    def keep(self, read):
        self.kept.append((read, tree_map(torch.clone, read())))

    def assert_unchanged(self):
        assert len(self.kept) >= 4
        for read, then in self.kept:
            assert all(map(torch.equal, leaves(read()), leaves(then), strict=True))


def tensors_of(state):
    return state.server, state.clients.everyone()


def test_a_callback_keeps_its_snapshots():
    class Keeps(Callback):
        def on_round(self, run):
            seen.keep(lambda: tensors_of(run.progress.state))

    seen = Seen()
    simulate(strategies.scaffold(0.1, 2), callbacks=[Keeps()])
    seen.assert_unchanged()


def test_an_extension_keeps_states_and_updates():
    @dataclass(frozen=True)
    class Keeps(Extension):
        def measure(self, sim, now, due):
            seen.keep(lambda: (tensors_of(now.before), now.received.uploads))
            return {}

    seen = Seen()
    simulate(strategies.scaffold(0.1, 2), extensions=[Keeps()])
    seen.assert_unchanged()


def test_a_component_keeps_its_arguments():
    @dataclass(frozen=True)
    class Keeps(ControlVariates):
        def end(self, *arguments):
            ended = super().end(*arguments)
            seen.keep(lambda: (arguments, ended))
            return ended

    seen = Seen()
    simulate(replace(strategies.scaffold(0.1, 2), correction=Keeps()), runtime="loop")
    seen.assert_unchanged()


def test_the_best_round_keeps_its_states():
    strategy, worst = strategies.scaffold(0.1, 2), Checkpointing(best="train_loss", mode="max")
    best = simulate(strategy, checkpoint=worst).best
    assert len(best.history) == 1
    with as_if_large():
        first = fedlocal.simulate(ragged.small_model(), ragged.ragged_clients(), strategy, 1, 6)
    assert torch.equal(best.client_states.correction.own, first.client_states.correction.own)


@pytest.fixture
def failing():
    """A strategy that fails once, at the third client of the third round; and its whole run."""
    calls = []

    @dataclass(frozen=True)
    class Failing(ControlVariates):
        def end(self, *arguments):
            calls.append(1)
            if len(calls) == fails_at:
                raise OSError("broken off")
            return super().end(*arguments)

    strategy, fails_at = replace(strategies.scaffold(0.1, 2), correction=Failing()), 0
    whole = simulate(strategy, runtime="loop")
    fails_at = 2 * len(calls) - len(ragged.SIZES) - 2
    return strategy, whole


@pytest.mark.extended
def test_a_round_that_breaks_off_leaves_a_whole_checkpoint(failing, tmp_path):
    strategy, whole = failing
    with pytest.raises(OSError, match="broken off"):
        simulate(strategy, runtime="loop", resume=tmp_path)
    assert len(load_checkpoint(tmp_path / "checkpoint", torch.device("cpu")).progress.history) == 2
    assert torch.equal(simulate(strategy, runtime="loop", resume=tmp_path).params, whole.params)


@pytest.mark.extended
def test_a_callback_reads_the_last_whole_round_after_one_breaks_off(failing):
    class Keeps(Callback):
        def on_round(self, run):
            self.last = run.result.client_states.correction.own.clone()

        def on_end(self, run):
            self.end = run.round, run.result.client_states.correction.own

    keeps = Keeps()
    with pytest.raises(OSError, match="broken off"):
        simulate(failing[0], runtime="loop", callbacks=[keeps])
    assert keeps.end[0] == 2 and torch.equal(keeps.end[1], keeps.last)


def test_the_loop_frees_no_state_unless_it_is_told_to():
    sim, kept = ragged.simulation(strategies.scaffold(0.1, 2)), []
    with as_if_large():
        run_to_completion(sim, initial_progress(sim), kept.append)
    assert not torch.equal(*(each.state.clients.everyone().correction.own for each in kept[:2]))


@pytest.mark.extended
def test_spilled_blocks_are_merged_without_loading_them(tmp_path, monkeypatch):
    monkeypatch.setattr("fedlocal.rounds.cohorts.client_table.MAX_BLOCKS", 20)
    taken, take = [], ClientTable.take
    monkeypatch.setattr(ClientTable, "take", lambda t, ids: taken.append(len(ids)) or take(t, ids))
    table = ClientTable.of(torch.zeros(4), 50)
    with as_if_large():
        for client in range(50):
            table = table.put(np.array([client]), torch.full((1, 4), 1.0 * client), str(tmp_path))
    assert len(table.blocks) <= 21 and set(taken) == {1}
    assert table.everyone()[:, 3].tolist() == [*range(50)]


@pytest.mark.parametrize(("population", "tables"), [(10, 10), (40, 4)])
def test_a_large_population_gets_a_new_table_rarely(population, tables, monkeypatch):
    made, put = [], ClientTable.put
    monkeypatch.setattr(ClientTable, "put", lambda *given: made.append(1) or put(*given))
    writer = TableWriter(ClientTable.of(torch.zeros(256), population), None, BufferPool())
    for client in range(10):
        writer.put(np.array([client]), torch.full((1, 256), 1.0 + client))
    assert writer.flush().everyone()[:10, 0].tolist() == [*range(1, 11)]
    assert len(made) == tables


def test_a_buffer_is_reused_only_when_no_view_of_it_is_left():
    pool, ones = BufferPool(), torch.ones(1 << 16)
    first = pool.copy(ones)
    place, view = first.data_ptr(), first[5:]
    del first
    assert pool.copy(2 * ones).data_ptr() != place and torch.equal(view, ones[5:])
    del view
    assert pool.copy(ones).data_ptr() == place


def test_only_a_whole_buffer_of_the_pool_is_kept_without_a_copy():
    pool, foreign = BufferPool(), torch.rand(2, 1 << 16)
    own = pool.copy(foreign)
    assert pool.ensure_pooled(own) is own
    for other in (foreign, own[0], own.T):
        kept = pool.ensure_pooled(other)
        assert kept.data_ptr() != other.data_ptr() and torch.equal(kept, other)


@pytest.mark.parametrize("value", [0.0, 2.0])
def test_an_initial_state_keeps_its_values(value):
    state = torch.zeros(2, 1 << 16, dtype=torch.float64).index_fill_(1, torch.tensor([7]), value)
    kept = remap_if_all_zero(state)
    assert torch.equal(kept, state) and (kept is state) == bool(value)


@pytest.mark.parametrize(("growth", "trims"), [([0, 1, 0, 1] * 3, 1), ([*range(12)], 3)])
def test_the_heap_is_trimmed_when_it_grows_and_not_when_it_is_reused(growth, trims, monkeypatch):
    calls, sizes = [], iter(growth)
    monkeypatch.setattr(buffer_pool, "release_freed_memory", lambda: calls.append(1))
    monkeypatch.setattr(
        "psutil.Process.memory_info",
        lambda _: SimpleNamespace(rss=1 + 2 * buffer_pool.HEAP_SLACK_BYTES * next(sizes)),
    )
    pool = BufferPool()
    for _ in growth:
        pool.trim_heap(buffer_pool.MEASUREMENT_INTERVAL_BYTES)
    assert len(calls) == trims
