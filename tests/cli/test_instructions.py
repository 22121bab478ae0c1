"""Runs on conversations, as a user starts them."""

import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

from fedlocal.builders.run import build
from fedlocal.models.sequences import GPT
from fedlocal.settings.compose import compose
from tests.support.data.chats import TURNS, chat, save_tokenizer, write

pytestmark = pytest.mark.extended

pytest.importorskip("transformers")

RUN = (
    *("dataset=instructions", "dataset.path=a.jsonl", "dataset.tokenizer=chat"),
    *("dataset.context=28", "model.layers=1", "model.width=16", "H=5", "batch_size=4"),
    "hydra.run.dir=run",
)


@pytest.fixture(autouse=True)
def files(here):
    save_tokenizer(here / "chat", TURNS)
    write(here / "a.jsonl", [chat(str(i), "yes", site="abc"[i % 3]) for i in range(60)])


def test_answers_are_learnt_by_the_named_clients(cli, here):
    done = cli(*RUN, "dataset.client=site", "rounds=8", "strategy=diloco", "strategy.lr=0.01")
    assert done.code == 0 and "3 clients by natural" in done.out
    assert "8 evaluations of 1,680 tokens each: 54 training, 6 test windows" in done.out
    last = pd.read_csv(here / "run/metrics.csv").iloc[-1]
    assert (last.test_accuracy, last.tokens) == (1, 3 * 5 * 4 * 28 * 8)
    assert last.test_perplexity < 2


def test_without_named_clients_they_are_alike_and_folds_are_allowed(cli):
    done = cli(*RUN, "rounds=1", "K=2", "dataset.folds=3", "dataset.fold=0")
    assert done.code == 0 and "2 clients by iid" in done.out and "20 test windows" in done.out


def test_padding_is_trimmed_with_equal_bits_on_flower(cli, here, monkeypatch):
    from fedlocal.flower import client_app, run_in_process, server_app

    seen, forward = [], GPT.forward
    monkeypatch.setattr(GPT, "forward", lambda self, x: seen.append(x.shape[1]) or forward(self, x))
    write(here / "b.jsonl", [chat("a" * i, "yes", site="ab"[i % 2]) for i in range(1, 25)])
    own = "dataset.path=b.jsonl dataset.context=256 dataset.client=site H=2 rounds=2 runtime=loop"
    line = [*RUN[:1], RUN[2], *RUN[4:6], "batch_size=1", *own.split()]
    assert cli(*line, "hydra.run.dir=run").code == 0
    assert seen.count(256) == 2 and seen.count(37) > 4 and seen.count(67) > 4
    assert pd.read_csv(here / "run/metrics.csv").tokens.iloc[-1] == 2 * 2 * 2 * 256
    config = {"overrides": " ".join(line), "folder": str(here / "flower"), "sweep": ""}
    run_in_process(server_app.app, client_app.app, 2, config)
    ours, theirs = (load_file(here / name / "model.safetensors") for name in ("run", "flower"))
    assert all(torch.equal(value, theirs[name]) for name, value in ours.items())


def test_fields_map_the_keys_of_a_file(cli, here):
    write(here / "a.jsonl", [{"question": str(i), "answer": "yes"} for i in range(20)])
    assert "dataset.fields.instruction=KEY" in cli(*RUN).refused
    keys = "dataset.fields.instruction=question", "dataset.fields.output=answer"
    done = cli(*RUN, *keys, "rounds=1", "K=2")
    assert done.code == 0 and "18 training, 2 test windows" in done.out


@pytest.mark.parametrize(
    "more", ["", "dataset.folds=3 dataset.fold=1 dataset.validation_fraction=0.2 dataset.limit=50"]
)
def test_a_label_key_gives_each_client_its_category(here, caplog, more):
    rows = [chat("q", "abc"[i % 3], topic="xyz"[i % 3]) for i in range(60)]
    write(here / "a.jsonl", [chat("too long " * 40, "a", topic="x"), *rows])
    split = "K=3 partition=classes_per_client partition.classes=1 partition.min_size=1"
    job = build(compose(f"{' '.join(RUN[:-1])} dataset.label=topic {split} {more}").cfg)
    answers = job.simulation.clients.y
    assert [len(answers[held].unique(dim=0)) for held in job.partition] == [1, 1, 1]
    assert len(answers.unique(dim=0)) == 3
    assert "not read" not in caplog.text and "no class" not in caplog.text


def test_a_label_key_must_have_values(cli):
    assert "dataset.label=topic has no value here" in cli(*RUN, "dataset.label=topic").err
