"""Gradient accumulation with `forward` takes the step of the whole batch."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, default_collate

import fedlocal
from fedlocal.objective.steps.micro_batches import backward_in_micro_batches
from fedlocal.utils.run_warnings import collect_warnings
from strategies import fedavg

BOTH = pytest.mark.parametrize("kind", [fedavg, fedlocal.Method])
WEIGHTS = torch.arange(1.0, 6.0).double()


def draw_examples():
    generator = torch.Generator().manual_seed(0)
    for count in (6, 2, 4, 0, 0, 1, 5):
        tokens, labels = torch.randint(5, (2, 6), generator=generator)
        labels[count:] = -100
        yield {"tokens": tokens, "labels": labels, "name": str(count)}


def run(kind, forward, accumulate, layer=None, collate=None, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(5, 4), layer or nn.Tanh(), nn.Linear(4, 5)).double()
    loader = DataLoader([*draw_examples()], 7, collate_fn=collate)
    options |= {"forward": forward, "accumulate": accumulate, "device": "cpu"}
    return fedlocal.simulate(model, [loader], kind(0.5, 3), 1, **options)


def return_pair(model, batch):
    assert len(batch["name"]) == len(batch["tokens"])
    return model(batch["tokens"]), batch["labels"]


def shift(model, batch, **options):
    logits, labels = return_pair(model, batch)
    return F.cross_entropy(logits[:, :-1].mT, labels[:, 1:], **options)


def weight_classes(model, batch):
    return shift(model, batch, weight=WEIGHTS) / 2 + model[2].weight.square().mean()


def divide_by_mask(model, batch):
    count = (batch["labels"][:, 1:] >= 0).sum()
    return shift(model, batch, reduction="none").sum() / 2 / count.clamp(min=1)


def regress_selected(model, batch):
    logits, labels = return_pair(model, batch)
    return F.mse_loss(logits[labels >= 0][:, 0], labels[labels >= 0].double())


def add_two_means(model, batch):
    logits = model(batch["tokens"])
    return logits[:, 0].cos().sum() / len(logits) + logits.sin().mean()


@pytest.mark.extended
@pytest.mark.each_value(keep=["weight_classes-Method"])
@BOTH
@pytest.mark.parametrize(
    "forward", [return_pair, shift, weight_classes, divide_by_mask, regress_selected, add_two_means]
)
def test_the_step_is_that_of_the_whole_batch(kind, forward, caplog):
    sizes = []

    def observe(model, batch):
        sizes.extend([len(batch["tokens"])] * model.training)
        return forward(model, batch)

    whole = run(kind, forward, 1)
    for parts, expected in ((3, [2, 2, 3]), (9, [1] * 7)):
        split = run(kind, observe, parts)
        torch.testing.assert_close(split.params, whole.params, rtol=0, atol=1e-13)
        assert sizes[-3 * len(expected) :] == 3 * expected
        losses = {key: one for key, one in whole.history[-1].items() if "loss" in key}
        assert {key: split.history[-1][key] for key in losses} == pytest.approx(losses)
    assert "accumulate" not in caplog.text


@dataclass(frozen=True)
class Texts:
    tokens: torch.Tensor
    labels: torch.Tensor
    name: list[str]


@pytest.mark.extended
@BOTH
def test_a_dataclass_is_split_by_its_fields(kind):
    def collate(examples):
        return Texts(**default_collate(examples))

    split = run(kind, lambda model, batch: shift(model, vars(batch)), 3, collate=collate)
    assert split.params.equal(run(kind, shift, 3).params)


@pytest.mark.extended
def test_penalties_clipping_and_personal_layers_act_once():
    options = {"l2": 0.1, "clip_norm": 0.3, "personal": ["2"]}
    whole, split = (run(fedavg, shift, parts, **options).client_model(0) for parts in (1, 3))
    torch.testing.assert_close(split.state_dict(), whole.state_dict(), rtol=0, atol=1e-13)


@pytest.mark.extended
@BOTH
@pytest.mark.parametrize(
    ("forward", "options", "message"),
    [
        (lambda m, b: shift(m, b, reduction="sum"), {}, "the loss is not a mean"),
        (lambda m, b: shift(m, b) + add_two_means(m, b), {}, "losses combine means over"),
        (shift, {"layer": nn.BatchNorm1d(6)}, "each micro-batch would change 1.running_mean"),
        (shift, {"collate": lambda b: default_collate(b) | {"w": WEIGHTS}}, r"are \[3, 5\]"),
        (shift, {"collate": lambda b: default_collate(b) | {"w": {1}}}, "batch with a set"),
    ],
)
def test_another_step_is_refused(kind, forward, options, message):
    with pytest.raises(ValueError, match=message):
        run(kind, forward, 2, **options)


@BOTH
def test_dropout_is_checked_and_named(kind, caplog):
    run(kind, shift, 2, nn.Dropout())
    assert "equal in distribution only\n" in caplog.text


def test_a_hidden_divisor_is_named(caplog):
    run(fedavg, lambda m, b: shift(m, b, reduction="sum") * (1 / len(b["name"])), 2)
    assert "cannot see by which number the loss divides" in caplog.text


def test_a_custom_train_hook_refuses_the_setting():
    class Mine(fedlocal.Method):
        def train(self, client, message):
            return message

    with pytest.raises(ValueError, match=r"accumulate cannot apply .* Mine: its train hook"):
        run(Mine, shift, 2)


def test_a_method_resumes_only_with_the_same_setting(tmp_path):
    run(fedlocal.Method, shift, 2, resume=tmp_path)
    with pytest.raises(ValueError, match="accumulate: 2 -> 3"):
        run(fedlocal.Method, shift, 3, resume=tmp_path)


@pytest.mark.parametrize(("guard", "warns"), [(max, True), (torch.clamp, False)])
def test_a_divisor_that_hides_an_empty_micro_batch_is_named(guard, warns):
    weight = torch.ones((), requires_grad=True)
    masks = torch.tensor([[1, 1], [0, 0]])
    with collect_warnings() as collected:
        backward_in_micro_batches(
            lambda m: (weight * m).sum() / guard(m.sum(), 1), masks, 2, [weight]
        )
    assert bool(collected.messages) == warns == bool(weight.grad != 1)


class WithAutocast(torch.nn.Linear):
    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x).float()


@pytest.mark.parametrize("method", [fedavg(0.1, 2), fedlocal.Method(0.1, 2)])
def test_the_rounding_of_a_models_autocast_is_accepted(method):
    torch.manual_seed(0)
    arguments = WithAutocast(5, 3), [(torch.randn(16, 5), torch.arange(16) % 3)], method, 1, 8
    whole, split = (fedlocal.simulate(*arguments, device="cpu", accumulate=n) for n in (1, 2))
    assert 0 < (whole.params - split.params).abs().max() < 0.1 * torch.finfo(torch.bfloat16).eps


def add_sum(output, targets):
    return F.cross_entropy(output, targets) + 0.002 * output.square().sum()


def normalize_weights(model, batch):
    weights = 1.0 + 4 * batch[1]
    losses = F.cross_entropy(model(batch[0]), batch[1], reduction="none")
    return (losses * (weights / weights.mean())).mean()


@pytest.mark.parametrize("method", [fedavg(0.1, 2), fedlocal.Method(0.1, 2)])
@pytest.mark.parametrize("task", [{"loss": add_sum}, {"forward": normalize_weights}])
def test_neither_rounding_nor_sorted_labels_hide_a_loss_that_is_no_mean(method, task):
    torch.manual_seed(0)
    clients = [(torch.randn(16, 5), torch.arange(16) // 12)]
    with pytest.raises(ValueError, match=r"accumulate.* a mean"):
        fedlocal.simulate(WithAutocast(5, 3), clients, method, 1, 8, accumulate=4, **task)
