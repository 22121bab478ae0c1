"""The settings of an option or a recipe whose component the user replaces."""

from uuid import uuid4

import pytest
from omegaconf import OmegaConf

from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.files.reading import read_json

pytestmark = pytest.mark.extended

SMALL = "K=2 rounds=1 period.epochs=1 participation=1 model=mlp dataset=digits dataset.limit=60"
MINE = """
import fedlocal
from strategies import local_sgd

class Plain(fedlocal.Method):
    pass

def padded(input_shape, num_outputs, padding=7): ...
def open_ended(input_shape, num_outputs, **options): ...
def without_arguments(): ...
def constant(lr): ...

def halved(lr, period, weights="half"):
    return local_sgd(lr / 2 if weights == "half" else lr, period)
"""


@pytest.fixture
def mine(here, monkeypatch):
    """Write a module of targets, and return its name, which no other test has."""
    name = f"mine_{uuid4().hex}"
    (here / f"{name}.py").write_text(MINE)
    monkeypatch.syspath_prepend(here)
    return name


@pytest.mark.parametrize(
    ("option", "group", "target", "keys"),
    [
        ("uplink=topk", "uplink.compressor", "without_arguments", []),
        ("uplink=topk uplink.compressor.ratio=0.5", "uplink.compressor", "constant", ["ratio"]),
        ("uplink=qtopk", "uplink.compressor", "without_arguments", []),
        ("uplink=qtopk", "uplink.compressor.sparsifier", "without_arguments", []),
        ("metrics=macro_f1", "metrics.macro_f1", "without_arguments", []),
        ("rate=warmup_cosine", "rate.rate", "constant", ["lr"]),
        ("rate=warmup_cosine", "rate", "without_arguments", []),
        ("clock=pareto", "clock.law", "without_arguments", []),
        ("partition=redundant partition@partition.base=dirichlet", "partition.base", "constant",
         ["seed"]),
        ("strategy=scaffold", "strategy", "halved", ["lr", "period", "weights"]),
    ],
)  # fmt: skip
def test_a_replaced_target_gets_the_keys_that_it_accepts_or_the_user_gives(
    mine, option, group, target, keys
):
    settings = OmegaConf.select(compose(f"{option} {group}._target_={mine}.{target}").cfg, group)
    assert [key for key in settings if not key.startswith("_")] == keys


def test_the_options_value_precedes_the_default_of_a_target(mine):
    builtin = compose("model=cnn").cfg.model
    assert compose(f"model=cnn model._target_={mine}.padded").cfg.model.padding == builtin.padding
    assert {*compose(f"model=cnn model._target_={mine}.open_ended").cfg.model} == {*builtin}


def test_an_option_that_extends_another_loses_the_keys_of_both(mine):
    model = compose(f"model=resnet18 model._target_={mine}.padded").cfg.model
    assert not {"name", "pretrained"} & {*model} and "l2" in model


def test_a_method_keeps_the_keys_that_the_run_applies_for_it(mine):
    strategy = compose(f"strategy=fedavg strategy._target_={mine}.Plain").cfg.strategy
    assert (strategy.weights, strategy.momentum) == (None, 0)


def test_a_key_of_the_users_file_is_not_dropped(here, mine):
    given = extend(here, "override /model: cnn", f"model: {{_target_: {mine}.padded, paddng: 1}}")
    with pytest.raises(ConfigError, match="model has no setting paddng"):
        build(compose(given).cfg)


def test_a_resumed_target_gets_no_key_that_its_option_has_gained(cli, summary, here, mine):
    (here / "mine/strategy").mkdir(parents=True)
    option = here / "mine/strategy/option.yaml"
    option.write_text(f"_target_: {mine}.halved\nlr: 0.1\nperiod: 2\n")
    given = "hydra.searchpath=[file://mine]", "strategy=option", "K=2", "checkpoint.keep=true"
    whole = summary(*given, "rounds=2", name="whole")
    summary(*given, "rounds=1")
    option.write_text(f"{option.read_text()}weights: uniform\n")
    outcome = cli("resume=run", "rounds=2")
    assert outcome.code == 0
    assert read_json(here / "run/summary.json")["params_sha256"] == whole["params_sha256"]


def test_a_plus_sets_a_key_whether_or_not_the_option_has_it():
    for option in ("cnn", "own model._target_=fedlocal.models.cnn"):
        composed = compose(f"model={option} +model.padding=3")
        assert composed.cfg.model.padding == 3 and composed.overrides[-1] == "+model.padding=3"


def test_a_variable_cannot_have_the_name_of_a_recipes_block():
    with pytest.raises(ConfigError, match="it needs the keys recipe and sources"):
        compose("+published=true")


@pytest.mark.parametrize("recipe", ["fl_simulator_cifar10", "pfl_cifar10"])
def test_recipes_run_with_other_options(summary, recipe):
    found = summary(f"experiment={recipe}", *SMALL.split(), "partition=iid", "augment=none")
    assert "normalize" not in found["config"]["dataset"]


def test_settings_that_the_option_has_or_the_user_types_stay():
    cfg = compose("experiment=fl_simulator_cifar10 model=resnet18_gn dataset=npz").cfg
    assert "norm" not in cfg.model and cfg.dataset.normalize == "standard"
    assert compose("experiment=fl_simulator_cifar10 model=own model.norm=x").cfg.model.norm == "x"


def extend(here, defaults, settings=""):
    """Write an experiment file, and return the overrides that select it."""
    (here / "mine/experiment").mkdir(parents=True)
    text = f"# @package _global_\ndefaults: [{defaults}]\n{settings}\n"
    (here / "mine/experiment/e.yaml").write_text(text)
    return f"hydra.searchpath=[file://{here}/mine] experiment=e"


@pytest.mark.parametrize(
    ("recipe", "choice"),
    [
        ("pfl_cifar10", "dataset: digits"),
        ("fl_simulator_cifar10", "model: resnet18_gn"),
        ("fl_simulator_cifar10", "partition: iid"),
        pytest.param("fl_simulator_cifar10", "augment: resized_crop", marks=pytest.mark.slow),
        ("fl_simulator_cifar10", "augment: none"),
        ("fl_simulator_cifar10", "period: constant"),
        ("fl_simulator_cifar10", "rate: cosine"),
        ("fedmlb_cifar100", "model: logistic"),
    ],
)
def test_a_file_replaces_an_option_as_the_command_line_does(here, recipe, choice):
    group, option = choice.split(": ")
    typed = compose(f"experiment={recipe} {group}={option}").cfg
    assert compose(extend(here, f"{recipe}, override /{choice}")).cfg[group] == typed[group]


def test_a_setting_of_the_extending_file_stays(here):
    given = extend(here, "pfl_cifar10, override /model: logistic", "model: {variant: pfl}")
    assert compose(given).cfg.model.variant == "pfl"


def test_a_replaced_target_gets_the_settings_of_the_recipe_that_it_accepts():
    given = "experiment=fl_simulator_cifar10 model._target_=fedlocal.models.resnet18_gn"
    model = compose(given).cfg.model
    assert model.groups == 2 and not {"name", "norm", "pretrained"} & {*model}


@pytest.mark.parametrize(
    ("recipe", "strategy", "settings", "key", "value"),
    [
        ("flamby_heart", "fedadam", "lr: 0.5", "lr", 0.01),
        ("flamby_heart", "fedavg", "lr: 0.5", "lr", 0.5),
        ("flamby_heart", "fedadam", "per_strategy: {fedadam: {lr: 0.5}}", "lr", 0.5),
        ("fl_simulator_cifar10", "feddyn", "rate: {factor: 0.9}", "rate.factor", 0.9995),
        ("fl_simulator_cifar10", "feddyn", "per_strategy: {feddyn: {rate.factor: 0.9}}",
         "rate.factor", 0.9),
    ],
)  # fmt: skip
def test_a_recipes_setting_for_a_method_precedes_the_plain_keys_of_an_extending_file(
    here, recipe, strategy, settings, key, value
):
    cfg = compose(f"{extend(here, recipe, settings)} strategy={strategy}").cfg
    assert OmegaConf.select(cfg, key) == value


@pytest.mark.parametrize(
    ("experiment", "option", "key"),
    [
        ("adacomm", "partition=iid", "partition.alpha"),
        ("byzantine", "model=logistic", "model.hidden"),
        ("diloco_gpt", "strategy=fedavg", "strategy.decayed"),
        ("mcmahan_mnist", "model=logistic", "model.hidden"),
        (
            "compression_speedup strategy=double_compression",
            "uplink=qsgd",
            "uplink.compressor.ratio",
        ),
    ],
)
def test_a_line_names_the_dropped_keys_of_any_experiment(caplog, capsys, experiment, option, key):
    assert OmegaConf.select(compose(f"experiment={experiment} {option}").cfg, key) is None
    line = f"{option} runs without the experiment's {key}, which it does not have"
    assert capsys.readouterr().err.splitlines() == [line]
    assert not caplog.messages


@pytest.mark.parametrize(
    ("choice", "alone"),
    [
        ("partition=label_blocks", "partition=label_blocks"),
        ("partition=redundant", "partition=redundant partition@partition.base=label_blocks"),
    ],
)
def test_a_nested_choice_goes_only_to_an_option_that_has_it(choice, alone):
    partition = compose(f"experiment=byzantine_mnist {choice}").cfg.partition
    assert partition == compose(alone).cfg.partition


def test_a_file_replaces_an_option_with_a_nested_choice(here):
    given = extend(here, "redundancy, override /partition: iid")
    assert compose(given).cfg.partition == compose("partition=iid").cfg.partition


def test_the_keys_of_a_replaced_nested_choice_are_dropped(here):
    defaults = "override /partition: redundant, override /partition@partition.base: dirichlet"
    given = extend(here, defaults, "partition: {base: {alpha: 3}}")
    assert "alpha" not in compose(f"{given} partition@partition.base=iid").cfg.partition.base
    assert "base" not in compose(f"{given} partition=iid").cfg.partition


def test_a_misspelled_nested_choice_is_refused(here):
    given = extend(here, "override /partition: redundant, override /partition@partition.bsae: iid")
    with pytest.raises(ConfigError, match="bsae"):
        compose(given)
