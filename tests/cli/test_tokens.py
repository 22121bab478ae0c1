"""Runs of a language model, as a user starts them."""

import numpy as np
import pandas as pd
import pytest

from fedlocal import load_ledger
from fedlocal.report import command

pytestmark = pytest.mark.extended

SMALL = ("model.layers=1", "model.width=16", "K=3", "H=5", "batch_size=4", "hydra.run.dir=run")
# As long as the vocabulary is large: the shapes do not tell which dimension has the classes.
TOKENS = ("dataset=tokens", "dataset.path=train.bin", "dataset.context=6", *SMALL)
OWN = """
import torch

def make():
    x = torch.arange(240).reshape(60, 4) % 6
    y = (x + 1) % 6
    y[:, 0] = -100
    return x[:50], y[:50], x[50:], y[50:]
"""


@pytest.fixture(autouse=True)
def stream(here):
    # Every token follows from the one before.
    (np.arange(1000) % 6).astype("<u2").tofile(here / "train.bin")


def test_tokens_are_learnt_and_counted(cli, here):
    assert cli(*TOKENS, "rounds=10", "lr=0.3").code == 0
    rows = pd.read_csv(here / "run/metrics.csv")
    assert rows.test_accuracy.iloc[-1] == 1
    assert rows.tokens.tolist() == [3 * 5 * 4 * 6 * done for done in range(1, 11)]


@pytest.mark.parametrize(
    "given",
    [
        "participation=0.5 batch_size=0",
        "strategy=fedbuff",
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in ("participation=0.5", "batch_size=0")
        ),
    ],
)
def test_tokens_are_those_of_the_ledger(cli, here, given):
    assert cli(*TOKENS, "rounds=3", *given.split()).code == 0
    ledger = load_ledger(here / "run/ledger.npz")
    each = [6 * (one.steps * ledger.examples[one.clients]).sum() for one in ledger.records]
    assert pd.read_csv(here / "run/metrics.csv").tokens.tolist() == np.cumsum(each).tolist()


def test_evaluations_take_a_part_and_say_so(cli, here):
    out = cli(*TOKENS, "rounds=40", "H=1", "checkpoint.every=0", "dataset.test_windows=4").out
    assert "20 evaluations of 918 tokens each: 149 training, 4 test windows" in out
    last = pd.read_csv(here / "run/metrics.csv").iloc[-1]
    assert last.test_perplexity == pytest.approx(np.exp(last.test_loss)) and "perplexity" in out


def test_an_extended_run_counts_on(cli, here):
    assert cli(*TOKENS, "rounds=2").code == 0
    assert cli(*TOKENS, "rounds=3").code == 0
    assert pd.read_csv(here / "run/metrics.csv").tokens.tolist() == [360, 720, 1080]


def test_other_runs_have_no_column_of_tokens(cli, here):
    assert cli("rounds=1", "hydra.run.dir=run").code == 0
    assert "tokens" not in pd.read_csv(here / "run/metrics.csv")


def test_own_tokens_with_positions_that_do_not_count(cli, here):
    (here / "own_tokens.py").write_text(OWN)
    own = ("dataset=own", "dataset._target_=own_tokens.make", "model=gpt")
    ended = cli(*own, *SMALL, "rounds=20", "lr=0.3", "evaluate.every=20", "checkpoint.every=0")
    assert ended.code == 0 and "token windows have no class" in ended.out
    assert pd.read_csv(here / "run/metrics.csv").test_accuracy.iloc[-1] == 1


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("dataset.vocabulary=5", "has the token 5 at 5, above the vocabulary of 5"),
        ("model.context=4", "windows of 6 tokens are longer than model.context=4"),
        ("model=char_transformer", "has a target at every position; use model=gpt"),
    ],
)
def test_one_line(cli, given, said):
    ended = cli(*TOKENS, given)
    assert ended.code != 0 and said in ended.err and "Traceback" not in ended.err


def test_ways_to_save_memory_give_the_same_run(cli, here):
    def loss(name, *given):
        assert cli(*TOKENS[:-1], "rounds=2", f"hydra.run.dir={name}", *given).code == 0
        return pd.read_csv(here / name / "metrics.csv").test_loss.iloc[-1]

    usual, saving = loss("usual"), ("accumulate=3", "model.checkpointing=true")
    assert loss("parts", *saving) == pytest.approx(usual, rel=1e-5)
    assert usual != loss("lower", *saving, "precision=bf16") == pytest.approx(usual, rel=0.02)
    refused = cli(*TOKENS, "accumulate=0")
    assert refused.code and "accumulate must be a whole number >= 1" in refused.err


def test_a_report_shows_tokens_and_names_unequal_ones(cli, here, capsys):
    methods = "strategy=diloco,decoupled_diloco", "clock.seconds_per_step=[0.01,0.02]"
    assert cli("-m", *TOKENS[:-1], *methods, "H=4", "steps=8", "hydra.sweep.dir=s").code == 0
    assert pd.read_csv(here / "s/summary.csv").tokens.tolist() == [24 * 24, 20 * 24]
    command.main(["s", "--columns", "test_loss,tokens"])
    assert "tokens: 576 (DiLoCo), 480 (Decoupled DiLoCo)" in capsys.readouterr().out


@pytest.mark.parametrize("strategy", ["async_diloco", "decoupled_diloco"])
def test_a_warm_up_beyond_the_end_is_named_also_where_the_clock_decides(cli, caplog, strategy):
    ended = cli(*TOKENS, f"strategy={strategy}", "steps=10", "rate=warmup_cosine")
    assert "is longer than the run, which has 10" in ended.out + ended.err + caplog.text
