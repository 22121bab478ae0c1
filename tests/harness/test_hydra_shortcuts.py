"""The shortcuts that tests take in Hydra and OmegaConf give the libraries' own results."""

from copy import deepcopy
from functools import partial

import pytest
from hydra import compose, initialize_config_module, version
from hydra._internal import defaults_list
from hydra.core.override_parser import overrides_parser
from hydra.errors import HydraException
from omegaconf import (
    AnyNode,
    DictConfig,
    OmegaConf,
    ValueNode,
    _utils,
    base,
)
from omegaconf.errors import OmegaConfBaseException

from fedlocal.settings.compose import compose_overrides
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
def test_a_composition_is_the_one_that_users_get(as_users_do):
    for line in LINES:
        alone, kept = as_users_do(line), composed(line)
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
    ours, theirs = with_strategy(name, *GIVEN), compose_overrides([f"strategy={name}", *GIVEN]).cfg
    assert OmegaConf.to_yaml(ours) == OmegaConf.to_yaml(theirs)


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
