"""Valid and invalid inputs have one outcome for each method, form of the data, and entry point."""

import json
from dataclasses import dataclass
from functools import cache
from itertools import product

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset, default_collate

import fedlocal
from fedlocal.builders.run import build
from fedlocal.models import gpt
from fedlocal.runs.local_run import run_to_result
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from strategies import fedavg
from tests.support.choices import sample

pytestmark = pytest.mark.extended

SIZE, BATCH = 24, 4
RNG = torch.Generator().manual_seed(0)
X = torch.randn(SIZE, 4, generator=RNG, dtype=torch.float64)
TOKENS = torch.randint(9, (SIZE, 6), generator=RNG)
IMAGES = torch.randn(SIZE, 1, 3, 3, generator=RNG, dtype=torch.float64)
CLASSES, BINARY = X[:, :3].argmax(1), (X[:, 0] > 0.5).long()
ORDER = CLASSES.argsort(stable=True)


@dataclass
class Pairs(Dataset):
    x: torch.Tensor
    y: torch.Tensor

    def __len__(self):
        return len(self.y)

    def __getitem__(self, row):
        return self.x[row], self.y[row]


@dataclass
class Case:
    """refusal: Words of the error. test: Other test examples than the training examples."""

    model: object
    x: torch.Tensor
    y: torch.Tensor
    loss: object = None
    refusal: str = ""
    test: tuple = ()


def linear(outputs, *layers):
    return lambda: nn.Sequential(nn.Linear(4, outputs), *layers)


def replace_row(values, row, value):
    return values.index_fill(0, torch.tensor(row), value)


def build_language_model():
    return gpt((6,), 9, 9, layers=1, heads=1, width=4)


def compute_hinge(output, signs):
    return (1 - output * signs.reshape(output.shape)).relu().mean()


CASES = {
    "own_signs": Case(linear(1), X, 2 * BINARY - 1, compute_hinge),
    "own_rows": Case(linear(3), X, (X[:, :3] > 0).long(), compute_hinge),
    "own_masks": Case(lambda: nn.Conv2d(1, 1, 1), IMAGES, (IMAGES > 0).long(), compute_hinge),
    "single_ids": Case(lambda: nn.Embedding(9, 3), TOKENS[:, 0], CLASSES),
    "classes": Case(linear(3), X, CLASSES),
    "one_logit": Case(linear(1), X, BINARY),
    "numbers": Case(linear(1), X, X[:, 1]),
    "balanced": Case(linear(2), X, BINARY, fedlocal.CrossEntropy(class_weights="balanced")),
    "token_ids": Case(lambda: nn.EmbeddingBag(9, 3), TOKENS, CLASSES),
    "masks": Case(lambda: nn.Conv2d(1, 2, 1), IMAGES, (IMAGES[:, 0] > 0).long()),
    "float_masks": Case(
        lambda: nn.Conv2d(1, 1, 1), IMAGES, (IMAGES > 0).double(), nn.BCEWithLogitsLoss()
    ),
    "batch_statistics": Case(
        linear(3, nn.BatchNorm1d(3, track_running_stats=False)), X[ORDER], CLASSES[ORDER]
    ),
    "labels_from_one": Case(linear(1), X, BINARY + 1, refusal="1 to 2"),
    "signs": Case(linear(1), X, 2 * BINARY - 1, refusal="-1"),
    "one_large_label": Case(linear(3), X, replace_row(CLASSES, 17, 3), refusal="0 to 3"),
    "large_test_label": Case(
        linear(3), X, CLASSES, refusal="test: .*0 to 3", test=(X, replace_row(CLASSES, 17, 3))
    ),
    "nll_of_logits": Case(linear(3), X, CLASSES, fedlocal.NLL(), "log-probabilities"),
    "unshifted": Case(build_language_model, TOKENS, TOKENS, refusal="copies of the input tokens"),
    "wrong_width": Case(linear(3), X[:, :3], CLASSES, refusal="the model fails on"),
}
# Python and the command treat the last case differently.
ALL_CASES = CASES | {"floats": Case(linear(1), X, BINARY.double())}
FORMS = ("loaded", "streamed", "loader", "collated")


def collate(examples):
    return default_collate(examples)


def present(examples, form, batch_size):
    if form in ("loaded", "streamed"):
        return examples
    return DataLoader(examples, batch_size, collate_fn=collate if form == "collated" else None)


def load(name, form):
    case = ALL_CASES[name]
    if form == "arrays":
        return case.x, case.y, case.x, case.y
    test = Pairs(*(case.test or (case.x, case.y)))
    return present(Pairs(case.x, case.y), form, BATCH), present(test, form, SIZE)


def build_model(input_shape, num_outputs, name):
    torch.manual_seed(0)
    return ALL_CASES[name].model().double()


def split(labels, num_clients, seed):
    return [[*range(10)], [*range(10, SIZE)]]


def run_in_python(name, method, form):
    case = ALL_CASES[name]
    clients = [present(Subset(Pairs(case.x, case.y), rows), form, BATCH) for rows in split(0, 0, 0)]
    return fedlocal.simulate(
        *(build_model((), 0, name), clients, method(0.2, 2), 2, BATCH, case.loss),
        test=load(name, form)[1],
        evaluate=fedlocal.Evaluate(batch_size=9),
        stream=form == "streamed",
        device="cpu",
        progress=False,
    )


def run_as_command(name, method, form):
    losses = {
        "balanced": "loss=cross_entropy loss.class_weights=balanced",
        "float_masks": "loss=bce",
        "nll_of_logits": "loss=nll",
    }
    if ALL_CASES[name].loss is compute_hinge:
        losses[name] = f"loss=own loss._target_={__name__}.compute_hinge"
    job = build(
        compose(
            f"strategy={'fedavg' if method is fedavg else 'fedlocal.Method'} lr=0.2 H=2 rounds=2"
            f" dataset=own dataset._target_={__name__}.load +dataset.name={name}"
            f" +dataset.form={form} +dataset.stream={json.dumps(form == 'streamed')}"
            f" model=own model._target_={__name__}.build_model +model.name={name}"
            f" partition=own partition._target_={__name__}.split K=2 batch_size={BATCH}"
            f" dtype=float64 device=cpu evaluate.batch_size=9 {losses.get(name, '')}"
        ).cfg
    )
    return run_to_result(job.simulation, [], None, None, False)


@cache
def run_reference(name):
    return run_in_python(name, fedavg, "loaded")


def select_scores(result):
    return {key: value for key, value in result.history[-1].items() if key.startswith("test_")}


# The method for each form. Both lists together give all combinations.
METHODS = {"even": [fedavg, fedlocal.Method] * 2, "odd": [fedlocal.Method, fedavg] * 2}
# Each method and form checks its inputs by itself, so the refusals run in all combinations.
REFUSALS = [
    f"{name}-run_in_python-{half}" for name in CASES if CASES[name].refusal for half in METHODS
]
COMMANDS = [
    f"{name}-run_as_command" for name in ("own_signs", "one_logit", "numbers", "large_test_label")
]


@pytest.mark.each_value(keep=REFUSALS)
@pytest.mark.parametrize("half", METHODS)
@pytest.mark.parametrize(
    ("name", "run"),
    [*product(CASES, [run_in_python]), *sample(product(CASES, [run_as_command]), 20, COMMANDS)],
)
def test_all_combinations_have_one_outcome(name, run, half):
    for method, form in zip(METHODS[half], FORMS, strict=True):
        if CASES[name].refusal:
            with pytest.raises((ValueError, ConfigError), match=CASES[name].refusal):
                run(name, method, form)
            continue
        expected = run_reference(name)
        is_reference = (run, method, form) == (run_in_python, fedavg, "loaded")
        result = expected if is_reference else run(name, method, form)
        torch.testing.assert_close(result.params, expected.params, atol=1e-12, rtol=0)
        assert select_scores(result) == pytest.approx(select_scores(expected), abs=1e-12), form


class Relabeling(fedlocal.Method):
    def train(self, client, message):
        return message

    def evaluate(self, model, batches):
        return {}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", ["labels_from_one", "large_test_label", "unshifted"])
def test_a_failed_check_only_warns_if_hooks_may_handle_the_targets(name, form):
    with pytest.warns(UserWarning, match=f"hooks handle this: .*{CASES[name].refusal}"):
        assert run_in_python(name, Relabeling, form).is_finished


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("method", [fedavg, fedlocal.Method])
def test_classes_that_are_floats_are_refused(method, form):
    with pytest.raises(ValueError, match=r"y\.long\(\)"):
        run_in_python("floats", method, form)


@pytest.mark.parametrize("method", [fedavg, fedlocal.Method])
def test_the_command_reads_them_as_a_regression_and_warns(method, caplog):
    """Released commands rely on this one difference from Python."""
    assert run_as_command("floats", method, "loaded").history[-1]["test_accuracy"] is None
    assert "y.long()" in caplog.text


@pytest.mark.parametrize("name", ["own_signs", "own_rows", "own_masks"])
def test_the_command_takes_arrays_that_only_a_given_loss_understands(name):
    result = run_as_command(name, fedavg, "arrays")
    torch.testing.assert_close(result.params, run_reference(name).params, atol=1e-12, rtol=0)
