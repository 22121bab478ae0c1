"""Runs of a pretrained language model with adapters, and the way back to peft."""

import json
import signal
import socket
import sys
from functools import partial

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from fedlocal.utils.files.run_layout import CHECKSUMS
from tests.support import forks
from tests.support.choices import sample

pytestmark = pytest.mark.extended

TOKENS = np.random.default_rng(0).integers(0, 50, 400).astype("<u2")
RUN = (
    *("dataset=tokens", "dataset.path=train.bin", "dataset.context=8", "model=causal_lm"),
    *("model.name=base", "K=3", "H=2", "rounds=3", "batch_size=4", "lr=1"),
    "dataset.token_dtype=uint16",
)
TINY = {"vocab_size": 50, "bos_token_id": 0, "eos_token_id": 0}
WIDTHS = {"hidden_size": 32, "intermediate_size": 16, "num_attention_heads": 2}


def save(kind: str, folder, **config):
    import transformers

    transformers.utils.logging.disable_progress_bar()
    torch.manual_seed(0)
    model = getattr(transformers, kind)
    model(model.config_class(**TINY, **config)).save_pretrained(folder)


@pytest.fixture(autouse=True)
def files(here, capsys):
    TOKENS.tofile(here / "train.bin")
    TOKENS[:81].tofile(here / "val.bin")
    save("GPT2LMHeadModel", here / "base", n_positions=16, n_embd=32, n_layer=2, n_head=2)
    capsys.readouterr()


def loss_by_peft(folder) -> float:
    from peft import PeftConfig, PeftModel
    from transformers import AutoModelForCausalLM

    name = PeftConfig.from_pretrained(folder).base_model_name_or_path
    base = AutoModelForCausalLM.from_pretrained(name)
    return compute_test_loss(PeftModel.from_pretrained(base, folder))


def compute_test_loss(model) -> float:
    tokens = torch.from_numpy(TOKENS[:81].astype(np.int64))
    with torch.no_grad():
        logits = model(input_ids=tokens[:-1].view(10, 8)).logits
    return float(F.cross_entropy(logits.flatten(0, 1), tokens[1:]))


@pytest.mark.parametrize(
    "given",
    [
        pytest.param(["strategy=fedavg", "model.lora.dropout=0.1"], marks=pytest.mark.slow),
        ["strategy=d_psgd", "runtime=loop"],
        ["strategy=ffa_lora", "model.lora.dropout=0.1"],
        ["strategy=flex_lora", "strategy.optimiser=adamw", "lr=0.01"],
        [
            "strategy=flora",
            "strategy.ranks=[1,2]",
            "model.lora.r=2",
            "model.lora.targets=all-linear",
        ],
    ],
    ids=lambda given: given[0],
)
def test_peft_loads_what_was_tested(summary, here, given):
    from transformers import AutoModelForCausalLM

    found = summary(*RUN, *given, "checkpoint.best=test_loss")
    assert loss_by_peft(here / "run/adapter") == pytest.approx(found["test_loss"], abs=1e-6)
    best = loss_by_peft(here / "run/adapter.best")
    assert best == pytest.approx(found["best_test_loss"], abs=1e-6)
    untrained = compute_test_loss(AutoModelForCausalLM.from_pretrained("base"))
    assert abs(found["test_loss"] - untrained) > 1e-3
    assert not list((here / "run").glob("model*"))
    assert "adapter/adapter_model.safetensors" in (here / "run" / CHECKSUMS).read_text()


def test_flora_says_its_size_and_suits_plain_linear_layers(cli, here):
    save("LlamaForCausalLM", here / "llama", num_hidden_layers=1, **WIDTHS)
    given = *RUN, "model.name=llama", "model.lora.targets=[q_proj,up_proj,down_proj]"
    said = cli(*given, "strategy=flora", "hydra.run.dir=run").out
    loss = json.loads((here / "run/summary.json").read_text())["test_loss"]
    assert "change of the base model in 3 layers, as adapters of full rank: 0.0" in said
    assert loss_by_peft(here / "run/adapter") == pytest.approx(loss, abs=1e-6)


def test_settings_that_save_memory_give_adapters_for_the_stored_base(cli, summary, here):
    from transformers import AutoModelForCausalLM

    rounded = AutoModelForCausalLM.from_pretrained("base").bfloat16().float()
    rounded.save_pretrained("base")
    given = *RUN, "model.frozen_dtype=bfloat16", "model.gradient_checkpointing=true"
    found = summary(*given)
    assert "is set to save memory" in found["executor"]
    assert loss_by_peft(here / "run/adapter") == pytest.approx(found["test_loss"], abs=1e-6)
    summary(*given, "rounds=1", name="resumed")
    assert cli("resume=resumed", "rounds=3").code == 0
    resumed = json.loads((here / "resumed/summary.json").read_text())
    assert resumed["params_sha256"] == found["params_sha256"]


def test_frozen_dtype_applies_to_the_patterns_of_any_model(summary, here):
    from safetensors.torch import load_file

    for model in (["model.frozen=[first_layers]"], [*RUN, "model.lora=null", "model.frozen=[*.h]"]):
        summary(*model, "rounds=1", "model.frozen_dtype=bfloat16")
        saved = load_file(here / "run/model.safetensors").values()
        assert {tensor.dtype for tensor in saved} == {torch.bfloat16, torch.float32}


@pytest.mark.parametrize("prefix", ["", "+"])
def test_a_users_model_gets_the_settings_that_it_declares(cli, here, prefix):
    (here / "mine.py").write_text(
        "from torch import nn\n"
        "def net(shape, outputs, frozen_dtype=None, gradient_checkpointing=False):\n"
        "    print('got', frozen_dtype, gradient_checkpointing)\n"
        "    return nn.Linear(shape[0], outputs)\n"
    )
    given = f"{prefix}model.frozen_dtype=int8", f"{prefix}model.gradient_checkpointing=2"
    outcome = cli("model=own", "model._target_=mine.net", "rounds=1", *given)
    assert outcome.code == 0 and "got int8 2" in outcome.out and "no effect" not in outcome.out


def test_checkpoints_do_not_hold_the_base(summary, here):
    save("GPT2LMHeadModel", here / "base", n_positions=20_000, n_embd=32, n_layer=1, n_head=2)
    summary(*RUN, "strategy=flora")
    sizes = [
        sum(p.stat().st_size for p in (here / f).iterdir()) for f in ("run/checkpoint", "base")
    ]
    assert sizes[0] < sizes[1] / 10


def test_what_cannot_be_loaded_by_its_name_is_stored_whole(summary, here):
    whole = *RUN, "model.lora=null", "rounds=1"
    assert summary(*whole, "lr=0.1")["num_parameters"] > 20_000
    assert (here / "run/model.safetensors").exists() and not (here / "run/adapter").exists()
    summary(*whole, "model.initial_weights=run/model.safetensors", name="on")


@pytest.mark.parametrize(
    ("given", "line"),
    [
        (
            "dataset.context=17",
            "reads 16 tokens at most, and examples have 17; give dataset.context=16",
        ),
        ("dataset.vocabulary=51", "vocabulary of 50 tokens, and the data have up to token 50"),
        ("model.lora.r=0", "model.lora.r must be"),
        (
            "model.lora.targets=[c_attn,q_proj]",
            "has q_proj, and the model does not have such a layer; give",
        ),
        ("+model.lora.rank=2", "model.lora has the keys r, alpha, targets, dropout"),
        ("model.name=.", "cannot read . as a model of Transformers"),
    ],
)
def test_refusals(cli, given, line):
    assert line in cli(*RUN, given).refused


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        ("BertForMaskedLM", "it attends to the later tokens that it should predict"),
        ("BertModel", "it has no weights for cls."),
        ("DistilBertForMaskedLM", "it is a distilbert"),
    ],
)
def test_a_model_that_is_not_causal_is_refused(cli, here, capsys, kind, why):
    save(kind, here / "other", num_hidden_layers=1, **WIDTHS)
    capsys.readouterr()
    assert f"other is not a causal language model: {why}" in cli(*RUN, "model.name=other").refused


def test_a_method_of_adapters_needs_some(cli):
    assert "the model trains none" in cli(*RUN, "model.lora=null", "strategy=flora").refused


def test_flora_refuses_a_personal_layer(cli):
    given = "strategy=flora", "model.lora.targets=all-linear", "model.personal=[*c_fc*]"
    assert "which is frozen or personal" in cli(*RUN, *given).refused


def test_the_extra_is_named(cli, monkeypatch):
    monkeypatch.setitem(sys.modules, "peft", None)
    assert "uv pip install 'fedlocal[language]'" in cli(*RUN).refused


def test_few_tokens_are_doubted(cli, here):
    (here / "text.txt").write_text("abc" * 200)
    said = cli(*RUN, "dataset.path=text.txt", "rounds=1").out
    assert "the data have 3: if the data's tokens are characters" in said


# The Hub's client reads its address at import, and pauses between its retries.
WITHOUT_PAUSES = """
import sys, time
assert "huggingface_hub" not in sys.modules
time.sleep = lambda _: None
from fedlocal.cli.main import main
main()
"""


@pytest.mark.integration
def test_a_hub_out_of_reach_is_one_line(run_script, here):
    (script := here / "command.py").write_text(WITHOUT_PAUSES)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        hub = {"HF_ENDPOINT": f"http://127.0.0.1:{closed.getsockname()[1]}", "NO_PROXY": "*"}
        given = *RUN, "model.name=some/model"
        outcome = run_script(*given, script=script, HF_HOME=str(here), no_proxy="*", **hub)
    assert "or a name on Hugging Face if the Hub is reachable" in outcome.refused


KILLING = """
import os, signal
from fedlocal import Callback

class KillOnce(Callback):
    def on_round(self, run):
        if run.round == 3 and os.path.exists("kill"):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.integration
@pytest.mark.parametrize("name", [*sample(["fedavg", "ffa_lora", "flex_lora"], 3), "flora"])
def test_a_killed_run_resumes(run_script, cli, summary, here, name):
    (here / "killing.py").write_text(KILLING)
    given = *RUN, f"strategy={name}", "model.lora.r=2", "rounds=5", "checkpoint.every=2"
    given += ("+callbacks.kill._target_=killing.KillOnce",)
    summary(*given)
    (here / "kill").touch()
    # Another interpreter imports for many seconds; one shows that its other hash seed is harmless.
    run = run_script if name == "flora" else partial(forks.run, forks.fedlocal)
    ended = run(*given, "hydra.run.dir=killed")
    assert ended.code == -signal.SIGKILL, ended
    assert not (here / "killed/summary.json").exists()
    assert "resuming after round" in cli("resume=killed").out
    first, second = (here / f"{run}/adapter/adapter_model.safetensors" for run in ("killed", "run"))
    assert first.read_bytes() == second.read_bytes()


def test_a_run_stores_the_commit_of_its_base_and_resumes_with_it(summary, cli, here, monkeypatch):
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(here / "hub"))

    def publish(commit, layers):
        repo = here / "hub/models--lab--tiny"
        widths = {"n_positions": 16, "n_embd": 32, "n_head": 2}
        save("GPT2LMHeadModel", repo / "snapshots" / commit, n_layer=layers, **widths)
        (repo / "refs").mkdir(exist_ok=True)
        (repo / "refs/main").write_text(commit)

    publish("a" * 40, 1)
    given = *RUN, "model.name=lab/tiny", "checkpoint.keep=true"
    whole = summary(*given, name="whole")
    summary(*given, "rounds=1", name="part")
    publish("b" * 40, 2)
    assert cli("resume=part", "rounds=3").code == 0
    assert json.loads((here / "part/summary.json").read_text())["test_loss"] == whole["test_loss"]
    adapter = json.loads((here / "part/adapter/adapter_config.json").read_text())
    assert adapter["revision"] == "a" * 40
