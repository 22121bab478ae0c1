"""The command and Flower take loaders, structured examples and `model.forward`."""

import json

import pytest
from safetensors.torch import load_file

from tests.support.flower.saved_models import are_equal, run_flower

pytestmark = pytest.mark.extended

MINE = """
import torch
from torch.utils.data import DataLoader, Dataset
from tests.support.problems import tasks

def load(task):
    found = tasks.build(task)
    return found.load([*range(10)] * 4, 4), found.load(range(10), 5)

def build(input_shape, num_outputs, task):
    return tasks.build(task).model

def build_with_argument(input_shape, num_outputs, forward):
    print("got", forward)
    return torch.nn.Linear(input_shape[0], num_outputs)

class Noisy(Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, row):
        return torch.randn(3), row % 2

def load_noisy(seed=None, stacks=False):
    if seed is not None:
        torch.manual_seed(seed)
    loader = DataLoader(Noisy(), 12, generator=torch.Generator())
    return tuple(next(iter(loader))) if stacks else Noisy()

def load_numbered(lists):
    rows = torch.arange(40)
    examples = torch.utils.data.TensorDataset(torch.eye(40), rows % 3, rows)
    examples.targets = rows % 3 if lists else None
    return examples

def classify(model, batch):
    return model(batch[0]), batch[1]

def reconstruct(model, batch):
    return (model(batch[0]) - batch[0][:, :10]).square().mean()
"""
SHORT = "K=2 H=2 rounds=2 batch_size=4 device=cpu".split()
OWN = "dataset=own dataset._target_=mine.load model=own model._target_=mine.build".split()


@pytest.fixture(autouse=True)
def files(here):
    (here / "mine.py").write_text(MINE)
    (here / "step.py").write_text("from tests.support.problems.tasks import segment")


def select(task):
    return *OWN, *SHORT, f"+dataset.task={task}", f"+model.task={task}"


SCANS = *select("segmentation"), "++model.forward=step.segment", "partition=iid"


def test_a_sweep_partitions_by_the_last_entry(cli, here):
    jobs = "strategy=fedavg,fedlocal.Method", "partition.alpha=0.1,100", "hydra.sweep.dir=sweep"
    more = "dataset.validation_fraction=0.2", "evaluate.clients=true", "dtype=float64"
    assert cli("-m", "hydra/launcher=stacked", *select("sequences"), *jobs, *more).code == 0
    found = [json.loads((here / f"sweep/{job}/summary.json").read_text()) for job in range(4)]
    losses = [one["validation_loss"] for one in found]
    assert losses[:2] == pytest.approx(losses[2:], abs=1e-12) and losses[0] != losses[1]


def test_examples_without_labels_name_the_partitions_that_need_none(cli):
    assert "partition=iid and partition=quantity need none" in cli(*SCANS[:-1]).err


@pytest.mark.parametrize(
    "method", ["scaffold", pytest.param("fedlocal.Method", marks=pytest.mark.slow)]
)
def test_a_resume_and_flower_give_the_whole_run(cli, summary, here, monkeypatch, method):
    monkeypatch.syspath_prepend(here)
    run = *SCANS, f"strategy={method}", "runtime=loop"
    summary(*run, "rounds=1")
    assert cli("resume=run", "rounds=2").code == 0
    assert are_equal(run_flower(here / "flower", run, [{}] * 2), load_file("run/model.safetensors"))
    (here / "step.py").write_text("from tests.support.problems.tasks import segment, Scans")
    assert "step.py" in cli("resume=run", "rounds=3").err


def test_forward_applies_to_built_in_data(cli, summary):
    run = *SHORT, "model.forward=mine.reconstruct"
    losses = [
        summary(*run, f"strategy={one}", name=one)["test_loss"]
        for one in ("fedavg", "fedlocal.Method")
    ]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5) and losses[0] < 1
    assert "loss= needs outputs" in cli(*run, "loss=mse").refused
    assert "attack=LabelFlip" in cli(*run, "attack=label_flip").refused


def test_a_model_that_takes_forward_receives_it(cli):
    model = "model=own", "model._target_=mine.build_with_argument"
    assert "got fast" in cli(*SHORT, *model, "+model.forward=fast").out


def test_loaded_transforms_follow_the_seed_unless_the_function_sets_one(summary):
    def train(name, *more):
        run = "dataset=own", "dataset._target_=mine.load_noisy", "partition=iid", *SHORT
        return summary(*run, "dataset.stream=false", *more, name=name)["params_sha256"]

    assert train("a") == train("b")
    assert train("c", "+dataset.seed=5") == train("d", "+dataset.seed=5", "+dataset.stacks=true")


@pytest.mark.parametrize("lists", [True, False])
def test_a_last_entry_that_is_no_label_yields_to_targets_or_warns(cli, lists):
    data = "dataset=own", "dataset._target_=mine.load_numbered", f"+dataset.lists={lists}"
    outcome = cli(*SHORT, *data, "model.forward=mine.classify")
    assert outcome.code == 0 and ("differ from the labels" in outcome.out) != lists
