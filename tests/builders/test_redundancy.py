"""The key `redundancy`, and the other spellings that add copies to a partition."""

import json

import pandas as pd
import pytest

from fedlocal import load_ledger
from fedlocal.builders.partition import describe_partition
from fedlocal.builders.run import build
from fedlocal.cli.sweeps.baselines import add_baselines
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.composer import compose_run
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.option_files import save_config_snapshot
from fedlocal.utils.run_warnings import collect_warnings
from tests.support.deploy.overrides import check

pytestmark = pytest.mark.extended

SHORT = "model=logistic steps=2 H=2 batch_size=4 runtime=loop"
PRIVATE = "privacy.noise=1 privacy.epsilon=null"


def build_job(line):
    return build(compose(f"{SHORT} {line}").cfg)


def call_with_warnings(function, line):
    with collect_warnings() as collected:
        result = function(line)
    return result, "\n".join(collected.messages)


def write_experiment(folder, text):
    (folder / "experiment").mkdir()
    (folder / "experiment" / "mine.yaml").write_text(f"# @package _global_\n{text}\n")
    return f"hydra.searchpath=[file://{folder}] experiment=mine"


def test_a_sweep_from_zero_equals_local_sgd_and_ri_sgd(cli, here):
    common = "-m", *SHORT.split(), "evaluate.clients=true"
    assert not cli(*common, "redundancy=0,0.25", "hydra.sweep.dir=key").code
    assert not cli(*common, "strategy=local_sgd,ri_sgd", "hydra.sweep.dir=old").code
    for job in "01":
        for name in ("model.safetensors", "clients.csv"):
            assert len({(here / one / job / name).read_bytes() for one in ("key", "old")}) == 1
    assert load_ledger(here / "key/1/ledger.npz").examples.max() == 15


def test_a_method_gets_the_copies_and_the_clock_counts_capped_batches(cli, here):
    clock = "clock.seconds_per_step=0 clock.seconds_per_example=1000"
    outcome = cli(
        *f"{SHORT} {clock} strategy=fedlocal.Method redundancy=0.25".split(), "hydra.run.dir=a"
    )
    assert "8 clients by dirichlet partition with redundancy 0.25," in outcome.out
    seconds = pd.read_csv(here / "a/metrics.csv").sim_seconds.iloc[-1]
    # Communication takes less than a second.
    assert int(seconds) == 2 * 15 * 1000


@pytest.mark.parametrize(
    ("line", "text"),
    [
        *((value, r"must be a number in \[0, 1\)") for value in "1 -0.1 nan true x null".split()),
        ("0.25 strategy=ri_sgd", "and strategy=ri_sgd both add copies"),
        ("0.25 partition=redundant", "and partition=redundant both add copies"),
        ("0.25 partition=honest_only partition.dishonest=1", "this one copies 32 and leaves out 0"),
        ("0.25 privacy=client privacy.epsilon=3", "does not cover the copies"),
        ("0.25 privacy=ftrl privacy.epsilon=3", "does not cover the copies"),
        (f"0.25 privacy=example {PRIVATE}", "use a partition without redundancy"),
    ],
)
def test_refusals(line, text):
    with pytest.raises(ConfigError, match=text):
        build_job(f"redundancy={line}")


@pytest.mark.parametrize(
    ("line", "warns"),
    [
        ("strategy=ri_sgd", True),
        ("partition=redundant", True),
        ("strategy=ri_sgd strategy.mu=0", False),
    ],
)
def test_other_spellings_warn_of_client_level_privacy(line, warns):
    _, warnings = call_with_warnings(build_job, f"{line} redundancy=0 privacy=client {PRIVATE}")
    assert ("epsilon is inf" in warnings) == warns


@pytest.mark.parametrize(
    ("line", "base", "warns"),
    [
        ("partition=redundant", "iid", True),
        ("partition=redundant partition.base.min_size=1", "iid", True),
        ("partition=redundant partition@partition.base=iid", "iid", False),
        ("experiment=redundancy", "label_blocks", False),
    ],
)
def test_the_base_is_named_and_warns_unless_chosen(line, base, warns):
    composed, warnings = call_with_warnings(compose, line)
    assert ("adds its copies to an IID split" in warnings) == warns
    config = build_run_metadata(composed)["config"]
    assert describe_partition(config, composed.choices) == f"redundant partition (base {base})"


@pytest.mark.parametrize(
    ("file", "line"),
    [
        ("redundancy: 0.1\nlr: ${redundancy}", "redundancy=0.5"),
        ("redundancy: 0.5\nname: r${redundancy}", ""),
        ("", "++redundancy=0.5 lr=${redundancy}"),
        ("", "+per_strategy.local_sgd.redundancy=0.5"),
    ],
)
def test_the_key_adds_copies_whatever_refers_to_it(tmp_path, file, line):
    composed = compose(f"{write_experiment(tmp_path, file)} {line}")
    stored = build_run_metadata(composed)["config"]
    assert composed.cfg.redundancy == stored["redundancy"] == 0.5


def test_the_name_is_no_variable(cli):
    assert "adds a key that exists" in cli("+redundancy=0.5").refused


def test_a_sweep_whose_stored_files_lack_the_key_has_the_default(tmp_path):
    save_config_snapshot(path := tmp_path / "conf.json")
    content = json.loads(path.read_text())
    content["files"]["config.yaml"] = content["files"]["config.yaml"].replace("redundancy: 0", "")
    path.write_text(json.dumps(content))
    for line, fraction in (("", 0), ("redundancy=0.5", 0.5)):
        assert compose(f"+hydra.stored_conf={path} {line}").cfg.redundancy == fraction


def test_baselines_get_no_copies():
    def add(*jobs):
        return add_baselines(jobs, compose_run([]), lambda job: None)[0]

    assert add(["redundancy=0"], ["redundancy=0.25"])[2:] == add(["strategy=ri_sgd"])[1:] != []


def test_sites_with_rules_accept_the_key():
    check("redundancy=0")
