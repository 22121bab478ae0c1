"""A run is named by the components that it built, and its saved records give its command."""

import json
import shlex

import pytest

from fedlocal import read_runs
from fedlocal.report.runs import create_run
from fedlocal.settings.compose import build_run_metadata, compose, compose_overrides
from fedlocal.settings.option_files import list_installed_files
from fedlocal.settings.option_names import name_built_options
from fedlocal.settings.overrides import select_value

pytestmark = pytest.mark.extended

SMALL = "K=2", "rounds=1", "H=2"
NAMED_GROUPS = ("strategy", "model", "uplink", "downlink", "inner", "partition", "period", "rate")


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("strategy._target_=strategies.vrl_sgd", "vrl_sgd"),
        ("strategy=vrl_sgd strategy._target_=strategies.fedavg", "fedavg"),
        ("strategy=fedbn strategy._target_=mine.ours", "mine.ours"),
        ("strategy=mine.first strategy._target_=mine.second", "mine.second"),
        ("model._target_=fedlocal.models.logistic", "logistic"),
        ("model=resnet18 model.name=resnet34", "torchvision"),
        ("model=torchvision model.name=resnet18", "torchvision"),
        ("uplink=topk uplink.compressor._target_=fedlocal.slots.compress.RandomK", "randomk"),
        ("downlink.compressor._target_=mine.Codes", "mine.Codes"),
    ],
)
def test_a_replaced_target_names_its_group(line, name):
    group = line.partition("=")[0].partition(".")[0]
    assert build_run_metadata(compose(line))["choices"][group] == name


def test_every_option_keeps_its_name():
    for path in list_installed_files():
        group, _, option = path.partition("/")
        if group in NAMED_GROUPS:
            composed = compose_overrides([f"{group}={option}"])
            config = {key: select_value(composed.cfg, key) for key in composed.choices}
            assert name_built_options(composed.choices, config) == composed.choices, path


def test_the_first_line_and_a_stored_run_have_the_real_names(cli, here):
    replaced = "strategy._target_=strategies.vrl_sgd", "model._target_=fedlocal.models.logistic"
    outcome = cli(*replaced, "uplink=fp8", *SMALL, "hydra.run.dir=run")
    assert ", logistic (650 parameters)" in outcome.out
    assert " partition, vrl_sgd, uplink fp8, H=2" in outcome.out
    (run,) = read_runs([here / "run"])
    chosen = run.summary | {"choices": run.summary["choices"] | {"strategy": "local_sgd"}}
    assert create_run(run.folder, "run", run.history, chosen).get_setting("strategy") == "vrl_sgd"


def test_a_saved_configuration_is_refused_with_the_command_that_repeats_it(cli, here):
    (here / "mine/experiment").mkdir(parents=True)
    (here / "mine/experiment/fast.yaml").write_text("# @package _global_\nlr: 0.3\n")
    given = "--config-dir=mine", "experiment=fast", "strategy=vrl_sgd", "model.hidden=[4,4]"
    assert cli(*given, *SMALL, "hydra.run.dir=first").code == 0
    lines = [
        cli(*flags).refused
        for flags in (
            ["--config-path", "first/.hydra"],
            ["--config-name=first/.hydra/config.yaml"],
            ["--config-dir", "first/.hydra"],
            ["--config-dir", "first"],
        )
    ]
    (command,) = {line.partition("to repeat the run, give its overrides: ")[2] for line in lines}
    assert cli(*shlex.split(command)[1:], "hydra.run.dir=again").code == 0
    first, again = (json.loads((here / x / "summary.json").read_text()) for x in ("first", "again"))
    assert first["params_sha256"] == again["params_sha256"]
