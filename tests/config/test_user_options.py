"""Names that a user has and that fedlocal has taken since stay the user's."""

import json
import operator
from pathlib import Path
from textwrap import dedent

import pytest
from hydra._internal.config_repository import CachingConfigRepository

from fedlocal.config import users_names
from fedlocal.config.arguments import build_searchpath_override
from fedlocal.config.build import build
from fedlocal.config.compose import compose
from fedlocal.config.errors import ConfigError
from fedlocal.config.hydra_state import initialize_hydra_temporarily
from fedlocal.jobs.provenance import load_origin
from fedlocal.utils.run_warnings import _log_first_occurrence
from tests.support.paths import ROOT

SMALL = ("dataset=synthetic", "model=logistic", "K=4", "H=2", "rounds=2", "device=cpu")
FIRST = json.loads((ROOT / "tests/released/623e7e8/surface.json").read_text())["conf"]
FILES = {
    "strategy/fedsam": "{_target_: mine.half_steps, lr: '${lr}', period: '${H}'}",
    "strategy/fedavg": "{_target_: mine.half_steps, lr: 7, period: 1}",
    "dataset/csv": "{_target_: mine.table, client: null}",
    "sampling/half": "# @package _global_\nparticipation: 0.5",
    "sampling/all": "# @package _global_\nparticipation: 1.0",
    "sampling/third": "share: 0.3",
    "attack/flip": "{_target_: mine.Flip, scale: 4}",
    "strategy/robust": "{_target_: mine.scaled, attack: '${attack}'}",
}
MINE = """
    import numpy as np
    from strategies import local_sgd

    def half_steps(lr, period):
        return local_sgd(lr / 2, period)

    def table(client=None):
        return np.arange(48.0).reshape(24, 2) % 7, np.arange(24) % 2

    class Flip:
        def __init__(self, scale):
            self.scale = scale

    def scaled(attack, period=2):
        return local_sgd(1 / attack.scale, period)
    """


@pytest.fixture
def own(here) -> str:
    """The setting for a folder of options, in one that has a module with what they name."""
    (here / "mine.py").write_text(dedent(MINE))
    for name, text in FILES.items():
        path = here / f"conf/{name}.yaml"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    _log_first_occurrence.cache_clear()
    return f"hydra.searchpath=[file://{here}/conf]"


def result(folder: str) -> tuple[float, float]:
    summary = json.loads(Path(folder, "summary.json").read_text())
    return summary["train_loss"], summary["uplink_bytes"]


def test_every_later_option_gives_way():
    names = {f"{path.parent.name}/{path.stem}" for path in (ROOT / "conf").glob("*/*.yaml")}
    assert {name for name in names if users_names._is_newer_builtin_option(name)} == names - {
        *FIRST
    }


@pytest.mark.extended
@pytest.mark.parametrize(
    ("option", "same"),
    [
        ("strategy=fedsam", "strategy=local_sgd lr=0.05"),
        # This one was fedlocal's before.
        ("strategy=fedavg", "strategy=fedavg"),
    ],
)
def test_the_users_options_train(cli, own, option, same):
    assert cli(own, *SMALL, option, "hydra.run.dir=run").code == 0
    assert cli(*SMALL, *same.split(), "hydra.run.dir=other").code == 0
    assert result("run") == result("other")


@pytest.mark.extended
def test_a_line_says_whose_option_is_used(cli, own, here, caplog):
    assert cli(own, *SMALL, "strategy=fedsam").code == 0
    assert f"strategy=fedsam is {here}/conf/strategy/fedsam.yaml, not fedlocal's" in caplog.messages


@pytest.mark.extended
def test_a_data_set_of_the_users_is_split_as_others(cli, own):
    given = "dataset=csv", "dataset.client=x", "K=3", "rounds=1", "device=cpu", "hydra.run.dir=run"
    outcome = cli(own, *given)
    assert outcome.code == 0 and "24 examples), mlp" in outcome.out
    assert load_origin(Path("run")).config["partition"]["_target_"] == "partitions.dirichlet"


# What is given, and the participation.
VARIABLES = {
    "+sampling=half": 0.5,
    "+sampling=third participation=${sampling.share}": 0.3,
    "+privacy=0.5 participation=${privacy}": 0.5,
    "+privacy.share=0.5 participation=${privacy.share}": 0.5,
    "+privacy={share:0.5} participation=${privacy.share}": 0.5,
    "+name=0.5 participation=${name}": 0.5,
}


@pytest.mark.extended
@pytest.mark.parametrize("line", VARIABLES)
def test_groups_and_variables_of_the_users(cli, own, line):
    given = *line.split(), *SMALL, "checkpoint.keep=true", "hydra.run.dir=run"
    assert cli(own, *given).code == 0
    # It has no other values than these for what they are called.
    assert cli("resume=run", "rounds=3").code == 0
    began = load_origin(Path("run"))
    assert began.config["participation"] == VARIABLES[line]
    assert line.split()[0] == began.overrides[0]


@pytest.mark.extended
def test_a_sweep_over_what_is_the_users(cli, own):
    given = "+sampling=half,all", "strategy=fedsam", "checkpoint.keep=true"
    assert cli("-m", own, *given, *SMALL, "hydra.sweep.dir=sweep").code == 0
    assert cli("resume=sweep", "rounds=3").code == 0
    configs = [load_origin(Path(f"sweep/{job}")).config for job in range(2)]
    assert [config["participation"] for config in configs] == [0.5, 1.0]
    assert {config["strategy"]["_target_"] for config in configs} == {"mine.half_steps"}


@pytest.mark.extended
def test_an_object_in_a_group_of_the_users(cli, own):
    assert cli(own, *SMALL, "+attack=flip", "strategy=robust", "hydra.run.dir=run").code == 0
    assert cli(*SMALL, "lr=0.25", "hydra.run.dir=other").code == 0
    assert result("run") == result("other")


@pytest.mark.extended
def test_a_later_name_gives_way_with_its_default(monkeypatch):
    monkeypatch.setattr(users_names, "KEYS", users_names.KEYS.replace("precision ", ""))
    monkeypatch.delitem(users_names.OPTIONS, "clock")
    cfg = compose("+precision=0.5 +clock=3 participation=${precision} H=${clock}").cfg
    assert (cfg.participation, cfg.H) == (0.5, 3)
    assert cfg.precision == "full" and "_target_" in cfg.clock


def test_what_is_not_the_users(cli):
    assert "Multiple values for privacy. Write privacy=client" in cli("+privacy=client").refused
    with pytest.raises(
        ConfigError, match=r"attack.scale is set, but no option of attack is chosen"
    ):
        build(compose("+attack.scale=3").cfg)


def test_where_the_users_options_are(own, here):
    sources = [
        {"schema": "pkg", "provider": "main", "path": "fedlocal.conf"},
        {"schema": "file", "provider": "command-line", "path": "conf"},
        {"schema": "pkg", "provider": "hydra.searchpath in command-line", "path": "mine.conf"},
    ]
    given = f"hydra.searchpath=['file://{here / 'conf'}','pkg://mine.conf']"
    assert build_searchpath_override(sources) == [given]


def test_a_composition_copies_no_source_and_changes_only_its_copy():
    with initialize_hydra_temporarily() as loader:
        sources = [*loader.get_sources()]
        copied = CachingConfigRepository(loader.repository)
        assert all(map(operator.is_, copied.get_sources(), sources))
        copied.initialize_sources(loader.get_search_path())
        assert not any(map(operator.is_, copied.get_sources(), sources))
        assert loader.get_sources() == sources
