"""Built-in methods and the default hooks train on batches of any structure."""

# ruff: noqa: F811 - imported fixtures

from copy import deepcopy
from math import exp, isfinite

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

import fedlocal
import strategies
from fedlocal import CropFlip, Evaluate, LabelFlip, Method
from strategies import fedavg
from tests.support.equal_weights import vrl_sgd
from tests.support.gpu_fixtures import gpu  # noqa: F401 - a fixture
from tests.support.methods.problem import drop_times
from tests.support.problems import tasks
from tests.support.problems.tasks import COUNT, SIZES, build

pytestmark = pytest.mark.extended

BOTH = pytest.mark.parametrize("kind", [fedavg, Method])


def run(task, method, batch_size=2, rounds=2, **options):
    usual = {"test": task.load(range(COUNT), 4), "forward": task.forward, "device": "cpu"}
    return fedlocal.simulate(task.model, task.split(batch_size), method, rounds, **usual | options)


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-12, rtol=0)


@pytest.mark.each_value(keep=["graphs-vrl_sgd-shares1"])
@pytest.mark.parametrize(("kind", "shares"), [(fedavg, SIZES), (vrl_sgd, (1, 1))])
@pytest.mark.parametrize("name", tasks.EXACT)
def test_model_and_test_loss_equal_a_plain_loop(name, kind, shares):
    task = build(name)
    result = run(task, kind(0.05, 2), COUNT)
    expected = tasks.train_plainly(task, 0.05, 2, 2, shares, corrects_drift=kind is vrl_sgd)
    assert_close(result.model.state_dict(), expected.state_dict())
    losses = [task.compute_loss(expected.eval(), b).item() for b in task.load(range(COUNT), 4)]
    assert_close(result.history[-1]["test_loss"], np.average(losses, weights=[4, 4, 2]).item())


@pytest.mark.parametrize("name", [*tasks.EXACT, "segmentation"])
def test_fedavg_equals_the_default_method(name):
    options = {"evaluate": Evaluate(clients=True, client_fraction=0.4)}
    ours, theirs = (run(build(name), kind(0.05, 3), **options) for kind in (fedavg, Method))
    assert_close(ours.model.state_dict(), theirs.model.state_dict())
    row = drop_times(ours)[-1]
    assert row == pytest.approx(dict.fromkeys(row) | drop_times(theirs)[-1], abs=1e-12)


@pytest.mark.each_value
@pytest.mark.parametrize("method", ["fedprox", "scaffold", "vrl_sgd", "double_compression"])
@pytest.mark.parametrize("name", tasks.NAMES)
def test_other_methods_train_and_save_the_unwrapped_model(name, method, tmp_path):
    task = build(name)
    result = run(task, getattr(strategies, method)(lr=0.05))
    result.save(tmp_path)
    before = deepcopy(task.model.state_dict())
    task.model.load_state_dict(load_file(tmp_path / "model.safetensors"))
    assert not all(map(torch.equal, before.values(), task.model.state_dict().values(), strict=True))
    row = result.history[-1]
    assert isfinite(row["test_loss"])
    assert (row["test_accuracy"] is None) == (name in ("vae", "detection"))


@pytest.mark.each_value
@BOTH
@pytest.mark.parametrize("name", ["vae", "segmentation"])
def test_random_runs_resume_exactly_with_any_workers(name, kind, tmp_path):
    stored = {"resume": tmp_path, "checkpoint": fedlocal.Checkpointing(every=1, keep=True)}
    run(build(name), kind(0.05, 2), **stored)
    with pytest.raises(ValueError, match="another run"):
        task = build(name)
        run(task, kind(0.05, 2), forward=lambda *given: task.forward(*given), **stored)
    resumed = run(build(name), kind(0.05, 2), rounds=3, workers=1, **stored)
    assert drop_times(resumed) == drop_times(run(build(name), kind(0.05, 2), rounds=3))


@BOTH
def test_each_evaluated_batch_finds_eval_mode_and_the_stored_buffers(kind):
    def forward(model, batch):
        if not torch.is_grad_enabled():
            seen.add((model.training, int(model.backbone.norm.num_batches_tracked)))
        return tasks.compute_detection_loss(model, batch)

    seen = set()
    run(build("detection"), kind(0.05, 3), forward=forward)
    assert seen == {(False, 0), (False, 3), (False, 6)}


def test_forward_draws_new_numpy_numbers_in_each_step_and_the_same_in_each_run():
    def forward(model, x):
        drawn.append(np.random.rand())
        return drawn[-1] * tasks.compute_elbo(model, x)

    drawn = []
    first, second = (run(build("vae"), fedavg(0.05, 9), forward=forward) for _ in range(2))
    assert first.params.equal(second.params) and len({*drawn}) > 2 * 2 * 9


@BOTH
@pytest.mark.parametrize("has_metric", [False, True])
def test_tags_of_dynamically_padded_texts_are_scored_by_token(kind, has_metric):
    def collate(texts):
        return pad_sequence(texts, True), pad_sequence([text % 3 for text in texts], True, -100)

    texts = [torch.arange(1, 2 + row) for row in range(COUNT)]
    task = tasks.Task(nn.Embedding(12, 3).double(), texts, collate, lambda m, b: (m(b[0]), b[1]))
    metrics = {"tokens": lambda output, tags: (tags >= 0).sum()} if has_metric else {}
    result, ids = run(task, kind(0.5, 2), metrics=metrics), torch.cat(texts)
    loss, row = F.cross_entropy(result.model(ids), ids % 3).item(), result.history[-1]
    accuracy = (result.model(ids).argmax(1) == ids % 3).double().mean().item()
    found = [row[f"test_{name}"] for name in ("loss", "perplexity", "accuracy")]
    assert_close(found, [loss, exp(loss), accuracy])
    assert row.get("test_tokens") == (len(ids) if has_metric else None)


@BOTH
def test_a_hugging_face_dataset_keeps_its_mask_or_says_how(kind, caplog):
    from datasets import Dataset

    def forward(model, batch):
        return model(batch["input_ids"], None, batch["attention_mask"].float()), batch["label"]

    columns = {"input_ids": [[1, 0], [2, 0]], "attention_mask": [[1, 0]] * 2, "label": [0, 1]}
    given = nn.EmbeddingBag(3, 2, mode="sum"), [Dataset.from_dict(columns)], kind(0.1, 1), 1
    assert fedlocal.simulate(*given, forward=forward).model.weight[0].equal(given[0].weight[0])
    assert not caplog.messages
    fedlocal.simulate(*given)
    assert "attention_mask; to keep all columns" in caplog.text


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"augment": CropFlip(1)}, "augment"),
        ({"attack": LabelFlip(clients=[0])}, "attack=LabelFlip"),
        ({"privacy": fedlocal.ExamplePrivacy()}, "privacy=example"),
    ],
)
def test_settings_that_need_plain_pairs_are_refused_by_name(options, name):
    with pytest.raises(ValueError, match=f"plain pairs .* needed for {name}"):
        run(build("two_inputs"), fedavg(), **options)


@BOTH
@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("vae", {"loss": F.mse_loss}, "loss= needs outputs and targets"),
        ("vae", {"metrics": {"error": F.mse_loss}}, "metrics= needs outputs and targets"),
        ("vae", {"forward": lambda m, x: x}, r"forward returned \(Tensor \[2, 5\]\)"),
        ("segmentation", {"forward": None}, r"example 0 of client 0: a batch is a dict.*forward=f"),
        (
            "segmentation",
            {"forward": lambda m, b: b["x"]},
            r"client 0: test_.*, line \d+: KeyError",
        ),
        ("segmentation", {"forward": "mine.f"}, "forward must be a function"),
    ],
)
def test_mistakes_get_one_line(kind, name, options, message):
    with pytest.raises(ValueError, match=message) as raised:
        run(build(name), kind(), **options)
    assert "\n" not in str(raised.value)


@BOTH
def test_a_squeezed_output_is_not_taken_for_the_loss(kind):
    task = tasks.Task(nn.Bilinear(2, 2, 1).double(), [(*tasks.draw(2, 2), 0.3)] * COUNT)
    expected = run(task, kind(0.1, 2), 1)
    task.model.register_forward_hook(lambda layer, inputs, output: output.squeeze())
    assert_close(run(task, kind(0.1, 2), 1).params, expected.params)


@BOTH
def test_a_wrong_class_that_no_trial_reads_is_named(kind):
    examples = [{"x": torch.ones(2), "y": 2 * (row == 2)} for row in range(COUNT)]
    task = tasks.Task(nn.Linear(2, 1), examples, forward=lambda m, b: (m(b["x"]), b["y"]))
    with pytest.raises(ValueError, match="example 2 of client 0: labels run from 2"):
        run(task, kind(), 1, test=None)


@pytest.mark.each_value
@BOTH
@pytest.mark.parametrize("name", ["two_inputs", "segmentation"])
def test_an_emulated_gpu_gives_the_numbers_of_the_cpu(kind, name, gpu):
    on_cpu, on_gpu = (run(build(name), kind(0.1, 2), device=one) for one in ("cpu", "gpu"))
    assert on_gpu.params.device.type != "cpu"
    assert_close(on_gpu.history[-1]["test_loss"], on_cpu.history[-1]["test_loss"])
