"""Every strategy of conf/strategy, composed as the command line composes it."""

from functools import cache
from typing import Any

import pytest
from omegaconf import DictConfig, OmegaConf

from fedlocal import Strategy
from fedlocal.builders.components import build_configured_strategy as configured
from fedlocal.settings.compose import compose_overrides
from fedlocal.settings.hydra_state import register_resolvers
from tests.support.paths import ROOT

# The files that are put in here name the resolvers without a prefix.
register_resolvers()
CONF = ROOT / "conf"
FILES = {path.stem: path.read_text() for path in sorted((CONF / "strategy").glob("*.yaml"))}
# Another strategy with settings of other groups: tests/strategies/test_settings.py.
SETTINGS = [name for name, text in FILES.items() if "_target_" not in text]
# Functions that equal `fedopt` with this optimiser: tests/strategies/test_aliases.py.
OF_FEDOPT = {"fedadagrad": "adagrad", "fedadam": "adam", "fedavgm": "sgd", "fedyogi": "yogi"}
# Further names of a method in `NAMES`, whose tests cover them.
ALIASES = [*OF_FEDOPT, "ri_sgd"]
NAMES = [name for name in FILES if name not in ("own", *SETTINGS, *ALIASES)]
# They need a model with adapters: `tests.support.problems.ragged.model_for`.
OF_ADAPTERS = ["ffa_lora", "flex_lora", "flora"]
# Stored numbers of these have weights by examples, and those of all others equal weights.
BY_EXAMPLES = """
    apfl ditto fedadagrad fedadam fedala fedams fedasam fedavg fedavgm fedcm fedexp fedlesam fedlin
    fednova fedopt fedprox fedsam fedyogi ffa_lora fine_tuned flex_lora flora hierarchical_fedavg
    ifca mime mofedsam per_fedavg pfedme
""".split()
ANY_MODEL = [name for name in NAMES if name not in OF_ADAPTERS]


@cache
def _composed(*overrides: str) -> DictConfig:
    return compose_overrides(overrides).cfg


def composed(*overrides: str) -> DictConfig:
    """A copy of what Hydra composes, which takes it a fifth of a second."""
    return _composed(*overrides).copy()


@cache
def _options(name: str) -> DictConfig:
    file = OmegaConf.load(CONF / "strategy" / f"{name}.yaml")
    if "_target_" in file:
        return file
    # It also sets the number of rounds.
    return OmegaConf.merge({"defaults": file.get("defaults", [])}, file.strategy)


def options_of(name: str) -> dict[str, Any]:
    """The options in a strategy's file, without the other groups that it selects."""
    chosen = OmegaConf.to_container(_options(name))
    return {key: value for key, value in chosen.items() if key not in ("defaults", "_target_")}


def with_strategy(name: str, *overrides: str) -> DictConfig:
    """Hydra's result for `strategy=NAME rounds=N`, in a hundredth of its time."""
    cfg, options = composed(*overrides), _options(name).copy()
    # Behind _self_ stand compressors, as `override /uplink@_global_.uplink: sign`.
    for line in options.pop("defaults", [])[1:]:
        ((place, choice),) = line.items()
        link = place.rpartition(".")[2]
        cfg[link] = OmegaConf.load(CONF / link / f"{choice}.yaml")
    cfg.strategy = options
    return cfg


@cache
def strategy_of(name: str, *overrides: str) -> Strategy:
    """The strategy with few local steps, and ratios that keep something of a tiny model."""
    options = [one for one in overrides if one.startswith("strategy.")]
    groups = [one for one in overrides if one not in options]
    cfg = with_strategy(name, "H=3", "rounds=4", *groups)
    # Equal to Hydra's result, in a hundredth of the time.
    cfg.merge_with_dotlist(options)
    if "most" in cfg.strategy:
        # So few that steps are not worth a trace.
        cfg.strategy.most = 30
    if "global_every" in cfg.strategy:
        # So that the global server acts in a few rounds.
        cfg.strategy.global_every = min(cfg.strategy.global_every, 2)
    for link in (cfg.uplink, cfg.downlink):
        inside = link.compressor.get("sparsifier", link.compressor)
        if "ratio" in inside:
            inside.ratio = 0.3
    return configured(cfg)


def state_weights(name: str, weights: str) -> list[str]:
    """The override of the client weights, or none for a strategy without that setting."""
    return [f"strategy.weights={weights}"] * ("weights" in options_of(name))


def one_of_each(*slots: str, among: list[str] = NAMES) -> list[Any]:
    """All strategies; slow are those with the components of another one in these slots."""
    seen, params = set[tuple[type, ...]](), list[Any]()
    for name in among:
        components = tuple(type(getattr(strategy_of(name), slot)) for slot in slots)
        marks = [pytest.mark.slow] if components in seen else []
        params.append(pytest.param(name, marks=marks, id=name))
        seen.add(components)
    return params
