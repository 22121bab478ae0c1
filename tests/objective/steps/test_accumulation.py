"""A step from parts of a batch is the step on the whole batch."""

import weakref

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import MOON, CrossEntropy, ExamplePrivacy, Vmapped, simulate
from fedlocal.models import gpt
from strategies import fedsam, mime
from tests.support.equal_weights import adamw, local_sgd

pytestmark = pytest.mark.extended

RUNTIMES = {"loop": "loop", "vmapped": "vmapped", "traced": Vmapped(program="recorded")}
WEIGHTS = torch.tensor([1.0, 5.0, 0.0])


def numbers(*sizes):
    torch.manual_seed(0)
    return [(torch.randn(size, 4), torch.randint(3, (size,))) for size in sizes]


def network(*layers):
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 5), *layers, nn.Tanh(), nn.Linear(5, 3))


def texts():
    """Return a model, and clients of whose targets many are ignored, also all of some rows."""
    torch.manual_seed(0)
    x, y = torch.randint(9, (2, 14, 6))
    y[torch.rand(14, 6) < torch.rand(14, 1)] = -100
    y[1:4] = -100
    return gpt((6,), 9, 9, layers=1, heads=2, width=8), [(x[:7], y[:7]), (x[7:], y[7:])]


def run(model, clients, strategy=None, batch_size=7, **settings):
    strategy = strategy or local_sgd(0.3, 2)
    return simulate(model, clients, strategy, 2, batch_size, dtype="float64", **settings)


def assert_same(model, clients, parts, **settings):
    whole, found = (run(model, clients, accumulate=n, **settings) for n in (1, parts))
    torch.testing.assert_close(found.params, whole.params, rtol=0, atol=1e-12)
    for key in ("local_loss", "train_loss"):
        assert found.history[-1][key] == pytest.approx(whole.history[-1][key], abs=1e-12)
    assert found.executor == whole.executor


def flat(output, target):
    return F.cross_entropy(output.flatten(0, 1), target.flatten())


@pytest.mark.parametrize(
    "runtime",
    [pytest.param(one, marks=pytest.mark.slow if one == "vmapped" else ()) for one in RUNTIMES],
)
def test_steps_on_tokens_are_those_of_a_plain_loop(runtime):
    model, clients = texts()
    given = {"loss": flat, "clip_norm": 0.5, "runtime": RUNTIMES[runtime]}
    found = run(model, clients, local_sgd(0.3, 1), 0, accumulate=4, **given)
    model, vector = model.double(), nn.utils.parameters_to_vector
    for _ in range(2):
        grads = [
            vector(torch.autograd.grad(flat(model(x), y), [*model.parameters()]))
            for x, y in clients
        ]
        step = sum(0.3 * 0.5 * g / g.norm().clamp(min=0.5) for g in grads) / 2
        nn.utils.vector_to_parameters(vector(model.parameters()) - step, model.parameters())
    torch.testing.assert_close(found.params, vector(model.parameters()), rtol=0, atol=1e-12)


@pytest.mark.parametrize("parts", [3, pytest.param(100, marks=pytest.mark.slow)])
def test_adamw_with_ignored_targets(parts):
    loss = CrossEntropy(ignore_index=-100)
    assert_same(*texts(), parts, strategy=adamw(0.01, eps=1e-3), loss=loss, clip_norm=0.5)


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("strategy", [local_sgd(0.3, 2), mime(0.3, 2), fedsam(0.3, 2)])
def test_short_batches_that_are_padded(runtime, strategy):
    given = {"strategy": strategy, "runtime": RUNTIMES[runtime], "l2": 0.1, "clip_norm": 0.5}
    assert_same(network(), numbers(1, 4, 20), 3, **given)


@pytest.mark.parametrize(
    "loss",
    [
        nn.CrossEntropyLoss(WEIGHTS),
        pytest.param(CrossEntropy(WEIGHTS.tolist()), marks=pytest.mark.slow),
    ],
)
def test_class_weights_and_personal_parameters(loss):
    assert_same(network(), numbers(9, 20), 4, loss=loss, personal=["2"], l2=0.1)


def test_frozen_statistics():
    assert_same(network(nn.BatchNorm1d(5)), numbers(9, 20), 4, buffers="frozen")


def test_one_part_at_a_time_is_kept_for_the_backward_pass():
    kept, rows = weakref.WeakSet(), []

    class Saved:
        def __init__(self, tensor):
            self.tensor = tensor.detach()
            kept.add(self)
            rows.append(sum(one.tensor.numel() for one in kept))

    def peak(parts):
        rows.clear()
        with torch.autograd.graph.saved_tensors_hooks(Saved, lambda saved: saved.tensor):
            run(network(), numbers(400), batch_size=0, runtime="loop", accumulate=parts)
        return max(rows)

    assert peak(8) < peak(1) / 6


def test_parts_drop_other_units_and_all_runtimes_the_same(caplog):
    model = nn.Sequential(nn.Dropout(), nn.Linear(200, 2, bias=False))
    clients = [(torch.ones(2, 200), torch.zeros(2, dtype=torch.int64))]
    loop, vmapped = (
        simulate(model, clients, local_sgd(0.1, 1), 1, runtime=runtime, accumulate=2).params
        for runtime in ("loop", "vmapped")
    )
    torch.testing.assert_close(loop, vmapped)
    # With one mask for both examples, half of the weights would stay.
    assert 0.15 < (loop == model[1].weight.flatten()).float().mean() < 0.35
    assert "equal in distribution only" in caplog.text


class Centred(nn.Module):
    def forward(self, x):
        return x - x.mean(0) if self.training else x


@pytest.mark.parametrize(
    ("layers", "settings", "message"),
    [
        ([nn.BatchNorm1d(5)], {}, "each micro-batch would change 1.running_mean; use GroupNorm"),
        ([nn.BatchNorm1d(5, track_running_stats=False)], {}, "depends on the other examples"),
        ([Centred()], {}, "mixes examples in train mode"),
        ([], {"loss": nn.CrossEntropyLoss(reduction="sum")}, "the loss is not a mean"),
        ([nn.Dropout()], {"loss": lambda o, y: F.cross_entropy(o, y).sqrt()}, "is not a mean"),
        ([], {"loss": CrossEntropy(WEIGHTS.tolist(), 0.1)}, "label_smoothing gives a loss"),
        ([], {"loss": MOON()}, "reads more than outputs and targets"),
        ([], {"privacy": ExamplePrivacy(clip=1.0, noise=1.0)}, "would save no memory"),
        ([], {"accumulate": 0}, "accumulate must be a whole number"),
    ],
)
def test_what_cannot_be_equal_is_refused(layers, settings, message):
    with pytest.raises(ValueError, match=message):
        run(network(*layers), numbers(9, 20), **{"accumulate": 2} | settings)
