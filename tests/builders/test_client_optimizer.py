"""`inner=sgd|adam|adamw`, against `torch.optim` in a plain loop."""

from copy import deepcopy
from functools import partial
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedlocal
from fedlocal.builders.client_optimizer import DEFINED_BY_SGD, unwrap_optimizer
from fedlocal.builders.components import build_personalized_model_trainer
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.inner import SGD, Adam, AdamW
from tests.support.strategies_in_conf import CONF, NAMES, composed, strategy_of

ROUNDS, STEPS, DECAY = 3, 3, 0.2
DECAYED = f"strategy.weight_decay={DECAY}"
LINEAR = {
    *("fedcm", "fednova", "k_gt", "marina", "mofedsam"),
    *("scaffnew", "scaffold", "scallion", "vrl_sgd"),
}
NEED_SGD = LINEAR | {target.removeprefix("strategies.") for target in DEFINED_BY_SGD}
# With their default settings.
REFUSED = {
    "halos": "only AdamW supports decayed=matrices; .* or use strategy.decayed=all",
    "muloco": "its optimizer Muon is part of the method",
    "slowmo_sgp": "restarts the optimizer state .* or use strategy.buffers=keep",
    "squarm_sgd": "strategy.momentum=0.9 applies only to SGD",
} | dict.fromkeys(NEED_SGD, "it needs SGD, because")


def problem():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        clients = [(torch.randn(6, 4).double() + i, torch.randint(3, (6,))) for i in range(2)]
        return torch.nn.Linear(4, 3).double(), clients


def plain_loop(optimizer_of, resets):
    """Return the global model of FedAvg with full batches on two clients of equal size."""
    model, clients = problem()
    copies = [deepcopy(model) for _ in clients]
    optimizers = [optimizer_of(copy.parameters()) for copy in copies]
    mean = parameters_to_vector(model.parameters()).detach()
    for _ in range(ROUNDS):
        for copy, optimizer, (x, y) in zip(copies, optimizers, clients, strict=True):
            vector_to_parameters(mean.clone(), copy.parameters())
            if resets:
                optimizer.state.clear()
            for _ in range(STEPS):
                optimizer.zero_grad()
                cross_entropy(copy(x), y).backward()
                optimizer.step()
        first, second = (parameters_to_vector(copy.parameters()).detach() for copy in copies)
        mean = (first + second) / 2
    return mean


ADAM, ADAMW, MOMENTUM = (
    partial(kind, weight_decay=DECAY)
    for kind in (torch.optim.Adam, torch.optim.AdamW, torch.optim.SGD)
)
PLAIN_SERVER = "strategy.outer_lr=1 strategy.outer_momentum=0"
MATRICES = "inner=adamw inner.decayed=matrices"


def decay_matrices(params, **settings):
    weight, bias = params
    return ADAMW([{"params": [weight]}, {"params": [bias], "weight_decay": 0}], **settings)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize(
    ("line", "optimizer_of", "resets"),
    [
        ("fedavg inner=adam", ADAM, True),
        ("fedavg inner=adamw", ADAMW, True),
        (f"fedavg {MATRICES}", decay_matrices, True),
        (f"diloco {MATRICES} {PLAIN_SERVER}", partial(decay_matrices, betas=(0.9, 0.95)), False),
        ("local_sgd inner=adam", ADAM, False),
        ("local_sgd inner=adamw strategy.buffers=reset", ADAMW, True),
        ("fedsam inner=adam strategy.rho=0", ADAM, True),
        (
            "fedavg inner=adam inner.betas=[0.5,0.7] inner.eps=0.01 lr=0.05",
            partial(ADAM, lr=0.05, betas=(0.5, 0.7), eps=0.01),
            True,
        ),
        ("fedavg inner=sgd strategy.momentum=0.5", partial(MOMENTUM, lr=0.1, momentum=0.5), True),
        (f"diloco inner=adam {PLAIN_SERVER}", partial(ADAM, betas=(0.9, 0.95)), False),
        (
            f"diloco inner=sgd inner.momentum=0.5 {PLAIN_SERVER}",
            partial(MOMENTUM, lr=0.001, momentum=0.5),
            False,
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_it_equals_torch_optim_in_a_plain_loop(line, optimizer_of, resets, runtime):
    strategy = strategy_of(*line.split(), DECAYED)
    result = fedlocal.simulate(
        *problem(), strategy, ROUNDS, 0, runtime=runtime, device="cpu", dtype=torch.float64
    )
    ours = parameters_to_vector(result.model.parameters())
    assert (ours - plain_loop(optimizer_of, resets)).abs().max() < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
def test_a_method_takes_adam_or_says_why_not(name):
    if name in REFUSED:
        with pytest.raises(ValueError, match=f"inner=adam does not work with .*{REFUSED[name]}"):
            strategy_of(name, "inner=adam")
        return
    own: Any = unwrap_optimizer(strategy_of(name).inner)
    chosen = unwrap_optimizer(strategy_of(name, "inner=adam").inner)
    assert type(chosen) is Adam and chosen.lr == 0.001
    # The clients of PowerSGD have no optimizer state: its momentum is the server's.
    assert chosen.buffers == ("reset" if name == "power_sgd" else own.buffers)


def test_the_manual_names_the_methods_that_refuse():
    page = (CONF.parent / "docs/reference/client-optimizers.md").read_text()
    table = page.partition("| refuses Adam |")[2].partition("\n\n")[0]
    named = {name for row in table.splitlines()[2:] for name in row.split("|")[1].split("`")[1::2]}
    assert named == {*REFUSED}


@pytest.mark.parametrize("line", ["scaffold inner=sgd", "mime inner=sgd", "des_loc inner=adamw"])
def test_the_optimizer_that_a_method_has_changes_nothing(line):
    assert strategy_of(*line.split()) == strategy_of(line.split()[0])


def test_wrappers_and_the_server_get_the_optimizer():
    averaged: Any = strategy_of("local_sgd", "inner=adam", "strategy.average_shift=2").inner
    assert (averaged.inner, averaged.shift) == (Adam(0.001), 2)
    server: Any = strategy_of("adamw", "inner=sgd").mixing
    assert server.optimiser == SGD(1.0, weight_decay=0.1)


@pytest.mark.parametrize(("name", "decay"), [("ditto", DECAY), ("apfl", 0.0)])
def test_personalized_models_get_the_optimizer_and_their_weight_decay_once(name, decay):
    own: Any = strategy_of(name, "inner=adam", DECAYED).companion
    cfg = composed("inner=adam", f"companion={name}")
    assert own.inner == Adam(1.0, "reset", weight_decay=decay)
    assert (
        build_personalized_model_trainer(cfg, strategy_of("fedavg", "inner=adam", DECAYED)) == own
    )


def test_a_companion_keeps_the_weight_decay_that_it_is_given():
    cfg = composed("inner=adamw", "companion=ditto", "companion.weight_decay=0.3")
    found: Any = build_personalized_model_trainer(
        cfg, strategy_of("fedavg", "inner=adamw", DECAYED)
    )
    assert found.inner == AdamW(1.0, "reset", weight_decay=0.3)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("fedavg inner=adam strategy.momentum=0.9", "use strategy.momentum=0 and inner.betas"),
        ("bmuf inner=adam strategy.local_momentum=0.9", "strategy.local_momentum=0.9 applies only"),
        (f"fedsam inner=adamw {DECAYED}", "cannot be decoupled; .* or use inner=adam$"),
        (f"pfedme inner=adamw {DECAYED}", "cannot be decoupled"),
        ("diloco inner=adam strategy.decayed=matrices", "only AdamW supports decayed=matrices"),
        ("diloco inner=adam inner.betas=[0.5,0.7] inner.eps=0.01 lr=0.05", "set strategy.betas"),
        ("fedavg inner=sgd inner.momentum=0.5", "set strategy.momentum"),
        ("flora inner=sgd strategy.optimiser=adamw", "strategy.optimizer has chosen AdamW"),
        ("des_loc inner=sgd", "it averages Adam's two moments"),
        ("fedavg inner=adam inner.betas=[0.9]", "betas must be two numbers"),
    ],
)
def test_no_setting_is_dropped(line, said):
    with pytest.raises(Exception, match=said):
        strategy_of(*line.split())


def test_betas_have_no_effect_with_sgd(caplog):
    compose("strategy=diloco inner=sgd strategy.betas=[0.5,0.6]")
    assert caplog.messages == ["strategy.betas=[0.5, 0.6] has no effect with inner=sgd"]


@pytest.mark.parametrize(
    ("line", "lr"),
    [
        ("", 0.001),
        ("lr=0.1", 0.1),
        ("+per_strategy.local_sgd.lr=0.1", 0.1),
        ("experiment=mine hydra.searchpath=[file://{folder}]", 0.1),
    ],
)
def test_a_run_stores_the_learning_rate_that_it_uses(line, lr, tmp_path):
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment/mine.yaml").write_text("# @package _global_\nlr: 0.1\n")
    config = build_run_metadata(compose(f"{line.format(folder=tmp_path)} inner=adam rate=cosine"))[
        "config"
    ]
    assert config["lr"] == config["strategy"]["lr"] == config["rate"]["lr"] == lr


def test_the_usual_key_gets_a_hint():
    with pytest.raises(ConfigError, match="client optimizer: write for example inner=adam"):
        compose("optimizer=adam")


def test_the_hint_names_the_optimizer_of_the_strategy():
    with pytest.raises(ConfigError, match=r"did you mean strategy\.optimiser"):
        compose("strategy=fedopt optimizer=yogi")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("line", "right"),
    [
        ("halos inner=adamw", "matrices"),
        ("halos inner=adamw inner.decayed=all", "all"),
        (f"local_only {MATRICES}", "matrices"),
    ],
)
def test_the_default_of_decayed_is_the_strategys(line, right):
    assert getattr(strategy_of(*line.split()).inner, "decayed", "all") == right


@pytest.mark.extended
def test_a_method_decays_matrices_as_fedavg_does(summary):
    line = f"model=logistic K=2 H=3 rounds=2 dtype=float64 rate=cosine lr=0.1 {MATRICES} {DECAYED}"
    own = summary("strategy=fedlocal.Method", *line.split())
    built_in = summary("strategy=fedavg", *line.split())
    assert own["train_loss"] == pytest.approx(built_in["train_loss"], abs=1e-10)
    assert own["protocol"]["parameter_groups"] == ["weight_decay=0"]


@pytest.mark.extended
def test_a_hidden_decayed_is_reported(cli):
    outcome = cli(*f"strategy=diloco strategy.decayed=all {MATRICES} rounds=1 H=1".split())
    assert "decayed=all has no effect with inner.decayed=matrices" in outcome.out + outcome.err
