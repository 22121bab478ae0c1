"""Consecutive steps overwrite only memory that an earlier step of the same scan allocated."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

from fedlocal import Vmapped, simulate
from fedlocal.runtime.tracing import large_updates, traced_function
from fedlocal.runtime.tracing.backends import BackendSelector
from fedlocal.runtime.tracing.trace import InPlaceCpuStep
from fedlocal.runtime.tracing.traced_function import TracedFunction
from fedlocal.slots import Correction
from fedlocal.slots.period import Epochs
from fedlocal.utils.machine.threads import TaskCanceled
from fedlocal.vectors.trees import leaves, scan, tree_map
from strategies import diloco, fedavg, local_sgd, scaffold
from tests.support.choices import sample
from tests.support.problems import ragged
from tests.support.runs import final, largest_difference
from tests.support.strategies_in_conf import one_of_each, strategy_of
from tests.support.usercode import plain

pytestmark = pytest.mark.extended

P, STEPS = 12, 5


@pytest.fixture(autouse=True)
def overwritten(monkeypatch):
    """Treat every model as large; list the number of overwritten vectors of each update."""
    monkeypatch.setattr(large_updates, "LARGE_MODEL_SIZE", 1)
    monkeypatch.setattr(large_updates, "BLOCK_SIZE", 5)
    counts, forward = [], large_updates.BlockwiseUpdate.forward

    def counting(self, parts, vectors, numbers, reusable, in_place):
        results = forward(self, parts, vectors, numbers, reusable, in_place)
        olds = {old.data_ptr() for old in reusable if old is not None}
        counts.append(sum(result.data_ptr() in olds for result in results))
        return results

    monkeypatch.setattr(large_updates.BlockwiseUpdate, "forward", counting)
    return counts


def gradient(x, row):
    return torch.cat([(x[7:] * row).sin(), x[:7].cos()])


def momentum(state, row, rest):
    x, v = state
    v = 0.9 * v + gradient(x, row) + rest
    return x - 0.1 * v, v


def clipped(state, row, rest):
    x, v = state
    grad = gradient(x, row)
    v = 0.9 * v + grad * (1 / grad.norm())
    return x - 0.1 * v, v


def reads_old_value_in_the_update(state, row, rest):
    x, v = state
    new = 0.9 * v + gradient(x, row)
    return x - 0.1 * new * v, new


def reads_old_value_after_the_update(state, row, rest):
    x, v = state
    new = x - gradient(x, row)
    return new, v + (new @ x)


def keeps_old_value(state, row, rest):
    x, _ = state
    return x - gradient(x, row), x


def keeps_an_undeclared_view(state, row, rest):
    x, _ = state
    return x - gradient(x, row), x.unsafe_split(P)[0]


def returns_one_result_twice(state, row, rest):
    x, v = state
    new = x - gradient(x, row) * v.flip(0)
    return new, new


def swaps(state, row, rest):
    x, v = state
    grad = gradient(x, row)
    return v + grad, x - grad


def has_parameters_in_the_gradient(state, row, rest):
    x, v = state
    return x - row * torch.cat([x[7:], x[:7]]), v


def has_parameters_in_a_product(state, row, rest):
    x, v = state
    product = v[:4].view(4, 1) @ x[:2].view(1, 2)
    return x - row * torch.cat([product.view(-1), v[:4].sin()]), v


def reads_one_entry_in_all_blocks(state, row, rest):
    x, v = state
    return x - gradient(v, row) * x[0], v


def reads_one_entry_as_a_vector(state, row, rest):
    x, v = state
    return x - gradient(v, row) * x[:1].expand(P), v


def has_two_updates(state, row, rest):
    x, v = state
    first = x - gradient(x, row)
    return first, v - gradient(first, row) * x


def arguments():
    x, v, rest = torch.randn(3, P, dtype=torch.float64).clone()
    return (x.clone(), v.clone()), torch.rand(STEPS, dtype=torch.float64), rest


def traced(step):
    return TracedFunction(step, BackendSelector("recorded", STEPS))


def equal(ours, theirs):
    return all(torch.equal(a, b) for a, b in zip(leaves(ours), leaves(theirs), strict=True))


@pytest.mark.parametrize(
    ("step", "reused"),
    [
        (momentum, 2),
        (clipped, 2),
        (reads_old_value_in_the_update, 1),
        (reads_old_value_after_the_update, 0),
        (keeps_old_value, 0),
        (keeps_an_undeclared_view, 0),
        (returns_one_result_twice, 0),
        (swaps, 1),
        (has_parameters_in_the_gradient, 0),
        (has_parameters_in_a_product, 0),
        (reads_one_entry_in_all_blocks, 0),
        (reads_one_entry_as_a_vector, 0),
        (has_two_updates, 1),
    ],
)
def test_a_scan_overwrites_only_values_that_are_not_read_again(overwritten, step, reused):
    given = arguments()
    before = tree_map(torch.clone, given)
    assert equal(traced(step).scan(*given), scan(step, *before))
    assert equal(given, before)
    # All steps but the first overwrite, and so does the graph's check, on a copy.
    assert overwritten and sum(overwritten) == reused * STEPS


def test_results_of_a_scan_are_not_changed_by_the_next():
    state, each, rest = arguments()
    steps, handed = traced(momentum), []

    expected = scan(momentum, state, each, rest)
    for some in each.split(2):
        state = steps.scan(state, some, rest)
        handed.append((state, tree_map(torch.clone, state)))
    assert equal(state, expected)
    assert len(handed) == 3 and all(equal(*pair) for pair in handed)


def test_a_single_call_changes_no_argument(overwritten):
    state, each, rest = arguments()
    step = traced(momentum)
    first = step(state, each[0], rest)
    before = tree_map(torch.clone, first)
    step(first, each[1], rest)
    assert equal(first, before) and overwritten == [2, 0, 0]


def test_an_interrupted_scan_changes_no_argument(monkeypatch, overwritten):
    def raise_if_cancelled():
        if len(overwritten) == 4:
            raise TaskCanceled

    given, steps = arguments(), traced(momentum)
    before = tree_map(torch.clone, given)
    with monkeypatch.context() as patch, pytest.raises(TaskCanceled):
        patch.setattr(traced_function, "raise_if_canceled", raise_if_cancelled)
        steps.scan(*given)
    assert overwritten == [2, 0, 2, 2] and equal(given, before)
    assert equal(steps.scan(*given), scan(momentum, *before))


def test_a_state_of_another_layout_gets_new_memory_in_its_first_step(overwritten):
    (x, v), each, rest = arguments()
    state = x[:1].expand(P), v
    assert equal(traced(momentum).scan(state, each, rest), scan(momentum, state, each, rest))
    # The first and the third call are the checks of the two graphs.
    assert overwritten == [1, 0, 2, 0, 2, 2, 2]


def test_a_masked_scan_keeps_the_state_of_finished_steps(overwritten):
    def masked(state, row, rest):
        rate, active = row
        return tree_map(lambda a, b: torch.where(active, a, b), momentum(state, rate, rest), state)

    state, rates, rest = arguments()
    before = tree_map(torch.clone, state)
    ours = traced(masked).scan(state, (rates, torch.arange(STEPS) < 3), rest)
    assert equal(ours, scan(momentum, before, rates[:3], rest)) and equal(state, before)
    assert sum(overwritten) == 2 * STEPS


@pytest.mark.parametrize(
    "name",
    sample(
        one_of_each("inner", "correction", "companion"),
        100,
        keep=["ditto", "fedala", "per_fedavg", "muloco", "fedsam", "marina"],
    ),
)
def test_every_kind_of_step_gives_the_bits_of_new_memory(monkeypatch, overwritten, name):
    monkeypatch.setattr(large_updates, "BLOCK_SIZE", 13)

    def run():
        runtime = Vmapped(1, program="recorded")
        return final(ragged.simulation(strategy_of(name), runtime, rounds=2))

    in_place = run()
    monkeypatch.setattr(InPlaceCpuStep, "in_place", InPlaceCpuStep.__call__)
    assert largest_difference(in_place, run()) == 0


@dataclass(frozen=True)
class Extrapolated(Correction):
    """Keeps the point of the previous step."""

    updates_state = True

    def init(self, x):
        return x.clone()

    def correct(self, grad, x, state, view):
        return grad + 0.5 * (x - state), x


@pytest.mark.parametrize(
    ("strategy", "options", "reused"),
    [
        (local_sgd(0.1, 3, momentum=0.9), {}, 2),
        (scaffold(0.1, 3), {}, 1),
        pytest.param(diloco(0.01, 3), {"clip_norm": 0.1}, 3, marks=pytest.mark.slow),
        (diloco(0.01, 3, decayed="matrices"), {"clip_norm": 0.1}, 3),
        (replace(local_sgd(0.1, 3), correction=Extrapolated()), {}, 0),
        (fedavg(0.1, 3), {"personal": ["2"], "personal_steps": 1}, 1),
        # Groups run under vmap; the longest client takes its last steps alone.
        (fedavg(0.1, Epochs(1)), {"size": 3}, 1),
    ],
    ids=["momentum", "scaffold", "adamw", "adamw of matrices", "user's", "personal", "unequal"],
)
def test_a_run_changes_no_tensor_that_a_scan_received_or_returned(
    monkeypatch, overwritten, strategy, options, reused
):
    handed, taken = [], TracedFunction.scan

    def watched(self, *given):
        before = tree_map(torch.clone, given)
        result = taken(self, *given)
        handed.extend([(given, before), (result, tree_map(torch.clone, result))])
        return result

    def run(program, size=1, **options):
        model = plain.seeded(lambda: nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)))
        options |= {"runtime": Vmapped(size, program=program), "device": "cpu"}
        return simulate(model, clients, strategy, 3, 2, dtype=torch.float64, **options).params

    clients = [(torch.randn(n, 4), torch.arange(n) % 3) for n in (4, 6, 14)]
    monkeypatch.setattr(TracedFunction, "scan", watched)
    assert torch.allclose(run("recorded", **options), run("direct", **options), rtol=0, atol=1e-12)
    assert max(overwritten) == reused
    assert all(equal(*pair) for pair in handed)
