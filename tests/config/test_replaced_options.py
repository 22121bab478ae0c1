"""A recipe's settings of an option that the user replaces."""

import pytest
from omegaconf import OmegaConf

from fedlocal.config.compose import compose
from fedlocal.config.errors import ConfigError

pytestmark = pytest.mark.extended

SMALL = "K=2 rounds=1 period.epochs=1 participation=1 model=mlp dataset=digits dataset.limit=60"


@pytest.mark.parametrize("recipe", ["fl_simulator_cifar10", "pfl_cifar10"])
def test_the_released_recipes_run_with_other_options(summary, recipe):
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


def test_a_key_of_the_extending_file_precedes_the_recipes_setting_for_a_method(here):
    given = extend(here, "fl_simulator_cifar10, override /strategy: feddyn", "rate: {factor: 0.9}")
    cfg = compose(given).cfg
    assert (cfg.rate.factor, cfg.strategy.alpha) == (0.9, 0.1)
    assert compose("experiment=fl_simulator_cifar10 strategy=feddyn").cfg.rate.factor == 0.9995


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
