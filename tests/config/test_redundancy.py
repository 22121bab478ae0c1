"""The key `redundancy`, and the other spellings that add copies to a partition."""

import json

import pandas as pd
import pytest

from fedlocal import load_ledger
from fedlocal.config.baselines import append_baseline_jobs
from fedlocal.config.build import build
from fedlocal.config.compose import build_run_metadata, compose
from fedlocal.config.errors import ConfigError
from fedlocal.config.redundancy import describe_partition, read_redundancy
from fedlocal.config.stored_conf import save_config_snapshot
from fedlocal.migrations import apply_legacy_settings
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
        ("0.25 privacy=client", "client-level privacy does not account for"),
        ("0.25 privacy=ftrl", "client-level privacy does not account for"),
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
    assert ("epsilon does not cover copied data" in warnings) == warns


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
    ("file", "line", "is_variable"),
    [
        ("", "+redundancy=0.5", True),
        ("", "+redundancy.level=2", True),
        ("", "+redundancy=high", True),
        ("", "++redundancy=0.5 lr=${redundancy}", True),
        ("redundancy: 0.1\nlr: ${redundancy}", "redundancy=0.5", True),
        ("redundancy: {level: 2}", "", True),
        ("redundancy: 0.5\nname: r${redundancy}", "", False),
        ("", "redundancy=0.5 lr=${redundancy}", False),
        ("", "++redundancy=0.5", False),
        ("", "+per_strategy.local_sgd.redundancy=0.5", False),
    ],
)
def test_a_users_variable_adds_no_copies(tmp_path, file, line, is_variable):
    composed, warnings = call_with_warnings(compose, f"{write_experiment(tmp_path, file)} {line}")
    stored = build_run_metadata(composed)["config"]
    assert read_redundancy(composed.cfg) == read_redundancy(stored) == (0 if is_variable else 0.5)
    assert ("redundancy is your own variable" in warnings) == is_variable
    assert stored["lr"] == (0.5 if "lr" in file + line else 0.1)


def test_the_key_does_not_resume_a_run_with_the_variable(cli):
    common = *SHORT.split(), "hydra.run.dir=a"
    assert not cli(*common, "+redundancy=0.25").code
    assert "holds another run" in cli(*common, "redundancy=0.25").err


def test_a_users_group_keeps_its_meaning(tmp_path):
    (tmp_path / "redundancy").mkdir()
    (tmp_path / "redundancy" / "high.yaml").write_text("mu: 0.5")
    line = f"hydra.searchpath=[file://{tmp_path}] +redundancy=high strategy=ri_sgd"
    assert build_job(f"{line} strategy.mu=${{redundancy.mu}}").num_redundant_examples == 8 * 719


def test_stored_runs_and_sweeps_from_before_the_key(tmp_path):
    for version, fraction in (("0.8.0", 0), ("0.9.0", 0.5)):
        assert read_redundancy(apply_legacy_settings({"redundancy": 0.5}, version)) == fraction
    save_config_snapshot(path := tmp_path / "conf.json", "0.8.0")
    content = json.loads(path.read_text()) | {"fedlocal": "0.8.0"}
    content["files"]["config.yaml"] = content["files"]["config.yaml"].replace("redundancy: 0", "")
    path.write_text(json.dumps(content))
    tagged = write_experiment(tmp_path, "redundancy: 0.5")
    for line, fraction in (("", 0), ("redundancy=0.5", 0.5), (tagged, 0)):
        assert read_redundancy(compose(f"+hydra.stored_conf={path} {line}").cfg) == fraction


def test_baselines_get_no_copies_but_keep_a_users_variable():
    jobs = append_baseline_jobs([["redundancy=0"], ["redundancy=0.25"]])
    assert jobs[2:] == append_baseline_jobs([["strategy=ri_sgd"]])[1:]
    assert all("+redundancy=a" in job for job in append_baseline_jobs([["+redundancy=a"]]))


def test_sites_with_rules_accept_the_key():
    check("redundancy=0")
