"""All kinds of method cut a set by one rule, and report the same columns."""

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score, r2_score
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, TensorDataset

import fedlocal
from fedlocal.rounds.evaluations import batch_scores, model_outputs
from strategies import fedavg

pytestmark = pytest.mark.extended

KINDS = pytest.mark.parametrize("kind", [fedavg, fedlocal.Method])


def forward(model, batch):
    return model(batch[0]), batch[1]


def flatten(model, batch):
    return model(batch[0]).flatten(0, 1), batch[1].flatten()


def compute_loss(model, batch):
    return F.cross_entropy(*flatten(model, batch))


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def run(kind, model, clients, rounds=1, **options):
    method = kind(lr=0.5, period=12)
    with fedlocal.accept("copied_targets"):
        return fedlocal.simulate(
            model.double(), clients, method, rounds, 8, runtime="loop", **options
        )


def record_sizes(kind, model, clients, **options):
    """Return the result, and the sizes of the evaluation batches of its second round."""
    sizes = []
    rounds = []

    class Recorder(fedlocal.Callback):
        def on_round(self, run):
            rounds.append([*sizes])
            sizes.clear()

    model.register_forward_pre_hook(
        lambda one, x: None if one.training else sizes.append(len(x[0]))
    )
    return run(kind, model, clients, 2, callbacks=[Recorder()], **options), rounds[-1]


@pytest.mark.each_value(keep=["500-6-None-fedavg", "500-6-None-Method"])
@KINDS
@pytest.mark.parametrize("call", [None, forward, flatten, compute_loss])
@pytest.mark.parametrize(("batch_size", "largest"), [(500, 6), (4, 4)])
def test_logits_and_batch_size_bound_a_batch(kind, call, batch_size, largest, monkeypatch):
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 6 * 5 * 11)
    x, y = torch.randint(11, (2, 31, 5))
    evaluate = fedlocal.Evaluate(batch_size=batch_size)
    result, sizes = record_sizes(
        kind, nn.Embedding(11, 11), [(x, y)], test=(x, y), forward=call, evaluate=evaluate
    )
    assert max(sizes) == largest
    expected = compute_loss(result.model, (x, y)).item()
    assert result.history[-1]["test_loss"] == pytest.approx(expected, rel=1e-12)


@KINDS
def test_a_loader_keeps_its_batches(kind, monkeypatch):
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 2 * 5 * 11)
    x, y = torch.randint(11, (2, 31, 5))
    test = DataLoader(TensorDataset(x, y), 12)
    _, sizes = record_sizes(kind, nn.Embedding(11, 11), [(x, y)], test=test)
    assert sizes[-3:] == [12, 12, 7]


@pytest.mark.parametrize("call", [None, flatten])
def test_counts_and_class_weights_do_not_gather_all_logits(call, monkeypatch):
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 6 * 5 * 11)
    monkeypatch.delattr(batch_scores.BatchScorer, "_score_together")
    x, y = torch.randint(11, (2, 31, 5))
    weights = torch.arange(1.0, 12).double()
    loss = fedlocal.CrossEntropy(weights.tolist())
    options = {"metrics": {"f1": fedlocal.MacroF1()}, "loss": loss, "forward": call}
    result = run(fedlocal.Method, nn.Embedding(11, 11), [(x, y)], test=(x, y), **options)
    output, targets = flatten(result.model, (x, y))
    row = result.history[-1]
    assert row["test_loss"] == pytest.approx(F.cross_entropy(output, targets, weights).item())
    assert row["test_f1"] == pytest.approx(f1_score(targets, output.argmax(1), average="macro"))


@pytest.mark.each_value(keep=["50-1-None-fedavg", "50-1-forward-Method"])
@KINDS
@pytest.mark.parametrize("call", [None, forward])
@pytest.mark.parametrize(("batch_size", "warnings"), [(500, 0), (50, 1)])
def test_a_model_that_depends_on_its_batch_is_scored_whole(
    kind, call, batch_size, warnings, caplog
):
    data = torch.randn(600, 4).double(), torch.arange(600) % 3
    model = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3, track_running_stats=False))
    evaluate = fedlocal.Evaluate(batch_size=batch_size)
    _, sizes = record_sizes(kind, model, [data], test=data, forward=call, evaluate=evaluate)
    assert {*sizes} == {600}
    assert caplog.text.count("scored whole") == warnings


class Squeezed(nn.Linear):
    def forward(self, x):
        return super().forward(x).squeeze()


@pytest.mark.each_value(keep=["1-None-fedavg", "1-forward-Method"])
@KINDS
@pytest.mark.parametrize("call", [None, forward])
@pytest.mark.parametrize("width", [1, 3])
def test_squeeze_on_a_last_batch_of_one_example(kind, call, width):
    x = torch.rand(17, 2).double()
    y = torch.rand(17).double() if width == 1 else torch.arange(17) % 3
    loss = nn.MSELoss() if width == 1 else nn.CrossEntropyLoss()
    loader = DataLoader(TensorDataset(x, y), 8)
    result = run(kind, Squeezed(2, width), [loader], test=loader, loss=loss, forward=call)
    assert result.history[-1]["test_loss"] == pytest.approx(loss(result.model(x), y).item())


@KINDS
@pytest.mark.parametrize("width", [1, 3])
def test_a_model_that_ends_in_squeeze_is_cut(kind, width, caplog):
    x = torch.rand(17, 2).double()
    y = torch.rand(17).double() if width == 1 else torch.arange(17) % 3
    loss = nn.MSELoss() if width == 1 else nn.CrossEntropyLoss()
    options = {"test": (x, y), "loss": loss, "evaluate": fedlocal.Evaluate(batch_size=8)}
    result, sizes = record_sizes(kind, Squeezed(2, width), [(x, y)], **options)
    assert max(sizes) == 8
    assert min(sizes) == 1
    expected = loss(result.model(x), y).item()
    assert result.history[-1]["test_loss"] == pytest.approx(expected, rel=1e-12)
    assert "scored whole" not in caplog.text


class Shifted(nn.Module):
    """Adds one random number to all logits of a target, which leaves its loss unchanged."""

    def forward(self, x):
        return (x + torch.rand_like(x[..., :1])).squeeze()


@KINDS
@pytest.mark.parametrize(("mixes", "largest"), [(False, 8), (True, 17)])
def test_random_outputs_are_cut_unless_they_depend_on_their_batch(kind, mixes, largest):
    data = torch.randn(17, 4).double(), torch.arange(17) % 3
    norm = nn.BatchNorm1d(3, track_running_stats=not mixes)
    model = nn.Sequential(nn.Linear(4, 3), norm, Shifted())
    evaluate = fedlocal.Evaluate(batch_size=8)
    result, sizes = record_sizes(kind, model, [data], test=data, evaluate=evaluate)
    assert max(sizes) == largest
    expected = F.cross_entropy(*forward(result.model.eval(), data)).item()
    assert result.history[-1]["test_loss"] == pytest.approx(expected, rel=1e-12)


@KINDS
def test_logits_bound_a_batch_of_random_outputs(kind, monkeypatch):
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 6 * 5 * 11)
    data = tuple(torch.randint(11, (2, 31, 5)))
    model = nn.Sequential(nn.Embedding(11, 11), Shifted())
    result, sizes = record_sizes(kind, model, [data], test=data, client_test=[data])
    assert max(sizes) == 6
    expected = compute_loss(result.model, data).item()
    for column in ("test_loss", "client_loss_mean"):
        assert result.history[-1][column] == pytest.approx(expected, rel=1e-12)


@KINDS
def test_each_batch_draws_other_numbers(kind):
    data = torch.ones(17, 4).double(), torch.arange(17) % 3
    metrics = {"distinct": lambda outputs, targets: len(outputs.unique(dim=0))}
    options = {"test": data, "metrics": metrics, "evaluate": fedlocal.Evaluate(batch_size=8)}
    result = run(kind, nn.Sequential(nn.Linear(4, 3), Shifted()), [data], **options)
    assert result.history[-1]["test_distinct"] == 17


class Personal(fedlocal.Method):
    keeps_models = True


PERSONAL = pytest.mark.parametrize(
    ("kind", "call"), [(fedavg, None), (fedavg, forward), (Personal, None)]
)


def run_personal(kind, call, **options):
    """Return the last row of two clients whose models have very different test losses."""
    torch.manual_seed(0)
    x = torch.randint(3, (8, 5))
    clients = [(x, x), (x, (x + 1) % 3)]
    model = nn.Sequential(nn.Embedding(3, 3), nn.Linear(3, 3))
    if kind is fedavg:
        options["personal"] = ["1.*"]
    sets = {"test": clients[0], "validation": clients[1], "client_test": [clients[0]] * 2}
    return run(kind, model, clients, forward=call, **sets, **options).history[-1]


@PERSONAL
def test_the_perplexity_of_personal_models_is_that_of_their_mean_loss(kind, call):
    row = run_personal(kind, call)
    assert row["test_perplexity"] == pytest.approx(np.exp(row["test_loss"]))
    assert row["validation_perplexity"] == pytest.approx(np.exp(row["validation_loss"]))
    assert row["client_perplexity_mean"] > 1.5 * row["test_perplexity"]


@PERSONAL
def test_a_metric_named_perplexity_stays_a_mean(kind, call):
    metrics = {"perplexity": lambda outputs, targets: compute_token_loss(outputs, targets).exp()}
    row = run_personal(kind, call, metrics=metrics)
    assert row["test_perplexity"] == pytest.approx(row["client_perplexity_mean"])


def pad(rows):
    return pad_sequence(rows, True), pad_sequence(rows, True, -100)


def exact_match(outputs, targets):
    return ((outputs.argmax(-1) == targets) | (targets == -100)).all(-1).double().mean()


def compute_token_loss(outputs, targets):
    return F.cross_entropy(outputs.mT, targets)


def run_ragged(kind, size, **options):
    torch.manual_seed(0)
    rows = [torch.randint(7, (int(length),)) for length in torch.randint(1, 7, (24,))]
    train, test = (DataLoader(rows, one, collate_fn=pad) for one in (8, size))
    # The model is sure of five right and two wrong answers.
    model = nn.Embedding.from_pretrained(20 * torch.eye(9)[[0, 1, 2, 3, 4, 8, 8]], freeze=False)
    return run(kind, model, [train], test=test, forward=forward, **options), rows


@pytest.mark.each_value(keep=["compute_token_loss-5-Method"])
@KINDS
@pytest.mark.parametrize("size", [1, 5, 24])
@pytest.mark.parametrize("loss", [None, compute_token_loss])
def test_scores_of_sequences_do_not_depend_on_their_batches(kind, size, loss, caplog):
    result, rows = run_ragged(kind, size, loss=loss, metrics={"exact_match": exact_match})
    expected = np.mean([result.model(row).argmax(1).equal(row) for row in rows])
    tokens = torch.cat(rows)
    row = result.history[-1]
    assert 0 < expected < 1
    assert row["test_exact_match"] == pytest.approx(expected)
    assert row["test_loss"] == pytest.approx(F.cross_entropy(result.model(tokens), tokens).item())
    assert "ModelMetric" not in caplog.text


@KINDS
@pytest.mark.parametrize("axis", [1, -1])
def test_a_metric_that_cannot_be_padded_gets_tokens_and_a_warning(kind, axis, caplog):
    metrics = {"hits": lambda outputs, targets: (outputs.argmax(axis) == targets).double().mean()}
    result, _ = run_ragged(kind, 1, rounds=2, metrics=metrics)
    assert result.history[-1]["test_hits"] == pytest.approx(result.history[-1]["test_accuracy"])
    (warning,) = (one for one in caplog.messages if "ModelMetric" in one)
    assert "hits" in warning


@pytest.mark.parametrize("task", ["classes", "numbers", "tokens"])
def test_all_kinds_report_the_same_columns(task):
    classification = pytest.importorskip("torchmetrics.classification")
    x = torch.randint(3, (3, 8, 5)) if task == "tokens" else torch.randn(3, 8, 3).double()
    y = x.argmax(2) if task == "classes" else x
    sets = [*zip(x, y, strict=True)]
    model = nn.Embedding(3, 3) if task == "tokens" else nn.Linear(3, 3)
    metrics = {"error": lambda outputs, targets: outputs.mean()}
    if task == "classes":
        metrics["f1"] = classification.MulticlassF1Score(3)
    rows = []
    for kind, call in [(fedavg, None), (fedavg, forward), (fedlocal.Method, None)]:
        options = {"test": sets[0], "client_test": sets, "metrics": metrics, "forward": call}
        result = run(kind, model, sets, **options)
        last = result.history[-1]
        rows.append({key: last[key] for key in last if key.startswith(("test_", "client_"))})
        assert rows[-1] == pytest.approx(rows[0])
    output = result.model(x).detach()
    if task == "classes":
        expected = f1_score(y.flatten(), output.argmax(2).flatten(), average="macro")
        assert last["client_f1_pooled"] == pytest.approx(expected)
    elif task == "numbers":
        assert last["client_r2_min"] == pytest.approx(min(map(r2_score, y, output, strict=True)))
    else:
        assert last["client_perplexity_max"] == pytest.approx(np.exp(last["client_loss_max"]))
