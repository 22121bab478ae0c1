"""Trials stay within the run's batch sizes, and a lack of memory in them refuses no run."""

import weakref

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import fedlocal
from fedlocal import Vmapped
from fedlocal.objective.checks import batch_checks, gradient_check
from fedlocal.objective.checks.dry_run import retry_with_smaller_batches, run_check_or_skip_on_oom
from fedlocal.runtime.tracing.traced_function import EagerReferenceCall
from strategies import fedavg
from tests.support.choices import sample

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(40) % 3
KINDS = {
    "pairs": {},
    "forward": {"forward": lambda model, batch: (model(batch[0]), batch[1])},
    "method": {"method": fedlocal.Method(0.1, 2)},
    "on_round": {"on_round": lambda row: None},
    "personal": {"personal": ["last_layer"]},
}


def exhaust(*_):
    raise torch.OutOfMemoryError("CUDA out of memory")


def build_model(watch=lambda count: None, middle=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), middle or nn.Tanh(), nn.Linear(4, 3))
    model.register_forward_pre_hook(lambda _, inputs: watch(count_examples(inputs[0])))
    return model


def count_examples(x):
    """Count the examples of all clients that vmap computes together."""
    return torch.func.debug_unwrap(x).numel() // X.shape[1]


def run(model, batch=2, evaluation=2, method=None, client=(X, Y), **options):
    options |= {"evaluate": fedlocal.Evaluate(batch_size=evaluation), "device": "cpu"}
    method = method or fedavg(0.1, 2)
    return fedlocal.simulate(model, [client], method, 1, batch, test=(X, Y), **options)


@pytest.mark.extended
@pytest.mark.each_value(
    keep=["1-1-1-pairs", "1-1-1-forward", "1-1-1-method", "1-1-1-on_round", "1-1-1-personal"]
)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("batch", "evaluation"), [(1, 1), (4, 12), (32, 2)])
@pytest.mark.parametrize("accumulate", [1, 2])
def test_trials_follow_the_batch_sizes(kind, batch, evaluation, accumulate):
    seen = {True: [], False: []}
    model = build_model(lambda count: seen[torch.is_grad_enabled()].append(count))
    run(model, batch, evaluation, accumulate=accumulate, **KINDS[kind])
    assert max(seen[True]) <= max(3, batch + 1)
    assert max(seen[False]) <= max(8, evaluation)


@pytest.mark.extended
@pytest.mark.parametrize("kind", sample(KINDS, 5, keep=["forward", "method", "personal"]))
def test_a_run_needs_memory_only_for_its_own_batches(kind, caplog):
    found = run(build_model(lambda count: exhaust() if count > 2 else None), **KINDS[kind])
    expected = run(build_model(), **KINDS[kind])
    assert torch.equal(found.params, expected.params)
    for column in ("test_loss", "test_accuracy"):
        assert found.history[-1][column] == expected.history[-1][column]
    assert "memory" not in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_accumulation_needs_memory_only_for_one_micro_batch(kind):
    tight = build_model(lambda count: exhaust() if count > 1 else None)
    found = run(tight, 4, 1, accumulate=4, **KINDS[kind])
    torch.testing.assert_close(found.params, run(build_model(), 4, 1, **KINDS[kind]).params)


class ByLongest(nn.Linear):
    def forward(self, x):
        return super().forward(x) / (x != 0).sum(1).max()


def test_small_probes_find_a_dependence_that_the_first_examples_lack(caplog):
    x = X.clone()
    x[:-1, 1:] = 0
    result = run(ByLongest(4, 3), client=(x, Y))
    expected = F.cross_entropy(result.model(x), Y).item()
    assert result.history[-1]["train_loss"] == pytest.approx(expected)
    assert "scored whole" in caplog.text


def test_a_loaders_batch_that_only_hooks_can_split_is_tried_in_parts():
    class Idle(fedlocal.Method):
        def evaluate(self, *_):
            return {"loss": 0.0}

    seen = []

    def watch(count):
        if not torch.is_grad_enabled():
            seen.append(exhaust() if count > 4 else count)

    loader = DataLoader(TensorDataset(X, Y), 16)
    run(build_model(watch), 16, method=Idle(0.1, 1), client=loader, **KINDS["forward"])
    assert max(seen) == 4


@pytest.mark.extended
@pytest.mark.parametrize(
    ("owner", "name", "message"),
    [
        (batch_checks, "inspect_model", "skipped the check of the model's state"),
        (gradient_check, "copy_model_sharing_frozen", "skipped the check that all parameters get"),
        (EagerReferenceCall, "find_difference", "not enough memory to check a trace"),
    ],
)
def test_a_check_that_never_fits_is_skipped(owner, name, message, monkeypatch, caplog):
    model = build_model(middle=nn.BatchNorm1d(4))
    expected = run(model, 4, runtime="loop")
    monkeypatch.setattr(owner, name, exhaust)
    found = run(model, 4, runtime=Vmapped(program="recorded"))
    assert message in caplog.text
    assert found.history[-1]["test_loss"] == pytest.approx(expected.history[-1]["test_loss"])


def test_a_model_that_never_fits_stops_the_run():
    with pytest.raises(MemoryError, match="CUDA out of memory"):
        run(build_model(exhaust))


class Rare(nn.Linear):
    """Counts the eighth example, and gives it a second bias."""

    def __init__(self, uses_list):
        super().__init__(4, 3)
        self.register_buffer("count", torch.zeros(()))
        self.listed = [self.bias] * uses_list

    def forward(self, x):
        if self.training and (x == X[7]).any():
            self.count += 1
            return super().forward(x) + sum(self.listed)
        return super().forward(x)


@pytest.mark.extended
def test_small_batches_still_try_eight_examples():
    with pytest.raises(ValueError, match="is not the one that backward"):
        run(Rare(uses_list=True), 1)
    result = run(Rare(uses_list=False), 1, method=fedavg(0.1, 8), client=(X[:8], Y[:8]))
    assert result.model.count == 1


@pytest.mark.extended
@pytest.mark.parametrize("labels", [[0, 1, 2, 0, 1, 2, 0, 1], [0, 0, 1, 2, 0, 1, 2, 0]])
def test_a_loss_may_be_constant_on_small_batches(labels):
    def loss(output, targets):
        has_pair = len(targets.unique()) < len(targets)
        return F.cross_entropy(output, targets) if has_pair else torch.zeros(())

    assert run(build_model(), client=(X[:8], torch.tensor(labels)), loss=loss).is_finished


def test_a_model_that_refuses_smaller_batches_gets_the_runs_batch():
    def forward(model, batch):
        assert len(batch[0]) % 5 == 0
        return F.cross_entropy(model(batch[0]), batch[1])

    assert run(build_model(), 20, 5, fedlocal.Method(0.1, 1), forward=forward).is_finished


def test_a_retry_has_the_memory_of_the_failed_trial():
    held = {}

    def trial(size):
        assert all(reference() is None for reference in held.values())
        cycle = [torch.zeros(size)]
        cycle.append(cycle)
        held[size] = weakref.ref(cycle[0])
        return exhaust() if size > 2 else size

    assert retry_with_smaller_batches(trial, 5) == 2
    assert [*held] == [5, 4, 2]


def test_a_retry_keeps_a_verdict_but_not_a_failure_on_its_small_batch(caplog):
    def fail(size, error):
        raise exhaust() if size > 2 else error

    with pytest.raises(ValueError, match="wrong"):
        run_check_or_skip_on_oom("of it", lambda size: fail(size, ValueError("wrong")), 4)
    assert (
        run_check_or_skip_on_oom("of it", lambda size: fail(size, IndexError()), 4, fallback=7) == 7
    )
    assert caplog.messages == ["not enough memory: skipped the check of it"]
