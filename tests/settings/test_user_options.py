"""A user's option file takes precedence over a built-in option of the same name."""

import json
import shutil
from pathlib import Path
from textwrap import dedent

import pytest

from fedlocal.builders.run import build
from fedlocal.jobs.provenance import load_origin
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.files.reading import read_json
from fedlocal.utils.run_warnings import _log_first_occurrence

SMALL = ("dataset=synthetic", "model=logistic", "K=4", "H=2", "rounds=2", "device=cpu")
FILES = {
    "strategy/fedsam": "{_target_: mine.half_steps, lr: '${lr}', period: '${H}'}",
    "strategy/fedavg": "{_target_: mine.half_steps, lr: 0.3, period: 1}",
    "dataset/csv": "{_target_: mine.table, client: null}",
    "model/cnn": "defaults: [cnn]",
    "share/half": "# @package _global_\nparticipation: 0.5",
}
MINE = """
    import numpy as np
    from strategies import local_sgd

    def half_steps(lr, period):
        return local_sgd(lr / 2, period)

    def table(client=None):
        return np.arange(48.0).reshape(24, 2) % 7, np.arange(24) % 2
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


@pytest.mark.extended
@pytest.mark.parametrize(
    ("option", "same"),
    [
        ("strategy=fedsam", "strategy=local_sgd lr=0.05"),
        ("strategy=fedavg", "strategy=local_sgd lr=0.15 strategy.period=1"),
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


@pytest.mark.extended
def test_a_group_of_the_users(own):
    assert compose(f"{own} +share=half").cfg.participation == 0.5


@pytest.mark.extended
@pytest.mark.parametrize("launcher", ["local", "stacked"])
def test_a_sweep_prefers_the_users_file_to_its_stored_copy(cli, own, launcher):
    given = "strategy=fedavg,fedsam", f"hydra/launcher={launcher}", "hydra.sweep.dir=sweep"
    assert cli("-m", own, *given, *SMALL).code == 0
    assert "strategy/fedavg.yaml" in read_json(Path("sweep/stored_conf.json"))["files"]
    shutil.rmtree("sweep/0")
    assert cli("resume=sweep").code == 0
    strategies = [load_origin(Path(f"sweep/{job}")).config["strategy"] for job in range(2)]
    assert [(one["_target_"], one["lr"]) for one in strategies] == [
        ("mine.half_steps", 0.3),
        ("mine.half_steps", 0.1),
    ]


@pytest.mark.extended
def test_a_file_cannot_extend_its_builtin_namesake(cli, own):
    assert "whether a file includes itself" in cli(own, "model=cnn").refused


def test_a_builtin_group_is_no_variable(cli):
    assert "Multiple values for privacy. Write privacy=client" in cli("+privacy=client").refused
    with pytest.raises(
        ConfigError, match=r"attack.scale is set, but no option of attack is chosen"
    ):
        build(compose("+attack.scale=3").cfg)


def test_an_edited_file_is_read_again(own, here):
    assert compose(f"{own} +share=half").cfg.participation == 0.5
    (here / "conf/share/half.yaml").write_text("# @package _global_\nparticipation: 0.25")
    assert compose(f"{own} +share=half").cfg.participation == 0.25
