"""Compositions that tests keep are equal to those of Hydra."""

from copy import deepcopy
from functools import partial

import pytest
from hydra import compose, initialize_config_module, version
from hydra._internal import config_loader_impl, defaults_list
from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra._internal.config_repository import ConfigRepository
from hydra.core.override_parser import overrides_parser
from hydra.errors import HydraException
from omegaconf import (
    AnyNode,
    DictConfig,
    OmegaConf,
    ValueNode,
    _utils,
    base,
    open_dict,
)
from omegaconf.errors import OmegaConfBaseException

from tests.support.conf_nodes import (
    described,
)
from tests.support.shortcuts.omegaconf_shortcuts import ORIGINAL_CODE
from tests.support.strategies_in_conf import with_strategy

LINES = [
    "",
    "K=3",
    "K=3 strategy=vrl_sgd",
    "strategy=vrl_sgd K=4",
    "strategy=vrl_sgd uplink=qsgd +uplink.compressor.more={a:1}",
    "strategy=double_compression ~experiment",
    "partition=redundant partition@partition.base=iid partition.base.seed=3",
    "hydra/launcher=stacked hydra.job.chdir=true ++foo.bar=[1]",
    "experiment=vrl_sgd_mnist dataset.root=DIR",
]


def composed(line: str):
    with initialize_config_module("conf", version_base="1.3"):
        return compose("config", line.split(), return_hydra_config=True)


@pytest.fixture
def as_users_do(monkeypatch):
    """Compositions by Hydra alone."""

    def alone(line: str):
        with monkeypatch.context() as patch:
            for owner, name in (
                (ConfigRepository, "load_config"),
                (config_loader_impl, "create_defaults_list"),
                (ConfigLoaderImpl, "_load_single_config"),
                (ConfigLoaderImpl, "_compose_config_from_defaults_list"),
                (defaults_list, "_create_interpolation_map"),
                (overrides_parser, "create_functions"),
                (overrides_parser.OverridesParser, "parse_rule"),
                (version, "_get_version"),
                (base, "parse"),
                (_utils, "parse"),
                (ValueNode, "__init__"),
                (AnyNode, "__deepcopy__"),
                (DictConfig, "_get_node"),
                (DictConfig, "_get_impl"),
            ):
                patch.setattr(owner, name, getattr(owner, name).__wrapped__)
            for function, code in ORIGINAL_CODE.items():
                patch.setattr(function, "__code__", code)
            patch.delattr(base.Metadata, "__deepcopy__")
            return composed(line)

    return alone


@pytest.mark.extended
def test_a_composition_that_is_kept_is_the_one_that_users_get(as_users_do):
    for line in LINES:
        alone, _, kept = as_users_do(line), composed(line), composed(line)
        # Unresolved, and in the same order.
        assert OmegaConf.to_yaml(kept) == OmegaConf.to_yaml(alone)
        assert described(kept) == described(alone)


def test_a_copy_shares_neither_flags_nor_resolved_values():
    original = OmegaConf.create({"a": 1, "b": "x${a}"})
    copied = deepcopy(original)
    copied.a = 2
    OmegaConf.set_readonly(copied, True)
    OmegaConf.get_cache(copied)["now"][()] = "today"
    assert (original.b, copied.b) == ("x1", "x2")
    assert not OmegaConf.is_readonly(original) and not OmegaConf.get_cache(original)
    assert deepcopy(copied)._metadata == copied._metadata


@pytest.mark.parametrize("is_struct", [False, True])
def test_values_are_read_as_omegaconf_reads_them(monkeypatch, is_struct):
    values = [1, None, "text", "???", "${k0}", r"\${k0}", "${absent}", {"a": 1}, [1]]
    values += [DictConfig(content) for content in (None, "???", "${k7}")]
    cfg = OmegaConf.create({f"k{place}": value for place, value in enumerate(values)})
    OmegaConf.set_struct(cfg, is_struct)

    def outcome(read, key):
        try:
            return repr(read(key))
        except OmegaConfBaseException as error:
            return type(error), str(error)

    def outcomes():
        ways = cfg.__getitem__, cfg.__getattr__, partial(cfg.get, default_value="default")
        ways += partial(OmegaConf.is_missing, cfg), partial(OmegaConf.is_interpolation, cfg)
        return [outcome(read, key) for read in ways for key in (*cfg, "absent", 1)]

    with_shortcut = outcomes()
    for name in ("_get_node", "_get_impl"):
        monkeypatch.setattr(DictConfig, name, getattr(DictConfig, name).__wrapped__)
    assert with_shortcut == outcomes()


# With rounds, since some strategies set their number.
GIVEN = "H=3", "rounds=4"


@pytest.mark.parametrize("name", ["vrl_sgd", "sign_sgd"])
def test_strategies_are_put_in_as_hydra_does(name):
    ours, theirs = with_strategy(name, *GIVEN), composed(f"strategy={name} {' '.join(GIVEN)}")
    with open_dict(theirs):
        del theirs.hydra
    assert OmegaConf.to_yaml(ours) == OmegaConf.to_yaml(theirs)


def test_what_is_given_to_one_is_not_in_the_next():
    one = composed("K=3 strategy.lr=0.3")
    one.strategy.buffers = "changed"
    other = composed("K=2").strategy
    assert other.lr != 0.3 and other.buffers != "changed"


@pytest.mark.extended
@pytest.mark.parametrize("line", ["K=3 foo=1", "strategy=foo", "+strategy=vrl_sgd", "K=[1"])
def test_refusals_are_hydras_own(as_users_do, line):
    composed("K=3")
    said = set()
    for way in (composed, as_users_do, composed):
        with pytest.raises(HydraException) as caught:
            way(line)
        said.add((type(caught.value), str(caught.value)))
    assert len(said) == 1
