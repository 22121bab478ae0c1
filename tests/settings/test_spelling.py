"""American spellings of keys and arguments give the same runs as the stored British ones."""

import json
import re
import shlex
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from fedlocal import Vmapped
from fedlocal.data import Dataset
from fedlocal.flower.deploy.allow.admission import _read_overrides
from fedlocal.flower.deploy.allow.overrides import check_overrides, parse_literal_overrides
from fedlocal.flower.deploy.allow.rules import NotAllowed
from fedlocal.report.command import main as report
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.compress import QSGD, ChunkedTopK
from fedlocal.slots.mixing import Krum, NearestNeighbourMixing
from fedlocal.utils.spelling import ACCEPTED_ALIASES, AMERICAN_SPELLINGS, to_stored_spelling
from strategies import fedopt
from tests.released import surface
from tests.support.flower.lab import Lab
from tests.support.paths import ROOT
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

BRITISH = re.compile(
    r"\w{3,}[iy]s(e|ed|er|es|ing|ation)s?|\w{3,}our(s|ed|hood)?|\w*[tb]re[sd]?|\w{3,}ell(ed|ing)"
    r"|learnt|grey\w*|licence|defence|\w+logue|artefacts?"
)
QUANTIZER = "uplink.compressor.quantizer"
BINS = "fedlocal.slots.compress.BinMeans"
OWN = """
from strategies import fedavg
def method(lr, period, optimizer="a", optimiser="b"):
    return fedavg(lr, period)
"""


def is_british(name: str) -> bool:
    words = re.findall("[a-z]+", name)
    return any(BRITISH.fullmatch(word) and not word.endswith("wise") for word in words)


def write_experiment(folder: Path, strategy: str, text: str) -> str:
    (folder / "experiment").mkdir(parents=True)
    head = f"# @package _global_\ndefaults:\n  - override /strategy: {strategy}\n"
    (folder / "experiment/mine.yaml").write_text(head + text)
    return f"experiment=mine hydra.searchpath=[file://{folder}]"


@pytest.mark.smoke
@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_every_public_british_key_and_argument_has_an_alias():
    pairs = []
    for value in map(surface.find, surface.declared(ROOT)):
        members = [getattr(value, x, None) for x in surface.described(value).get("members", ())]
        pairs += [(one, x) for one in (value, *members) for x in surface.parameters(one) or ()]
    for option, keys in surface.conf_of(ROOT).items():
        assert not is_british(option)
        for group, _, name in (key.rpartition(".") for key in keys):
            if is_british(name):
                pairs.append((surface.find(keys[f"{group}._target_"]), name))
    british = [(owner, name.lstrip("*")) for owner, name in pairs if is_british(name)]
    assert (fedopt, "optimiser") in british
    for owner, name in british:
        assert AMERICAN_SPELLINGS.get(name) in ACCEPTED_ALIASES.get(owner, ()), (owner, name)
    assert not is_british(str(surface.flags_of(ROOT)))


def test_calls_take_either_spelling():
    assert fedopt(0.1, 2, optimizer="yogi") == fedopt(0.1, 2, optimiser="yogi") != fedopt(0.1, 2)
    assert ChunkedTopK(0.1, quantizer=QSGD()).quantiser == QSGD()
    assert Krum(before="nearest_neighbor_mixing").before == (NearestNeighbourMixing(),)
    assert Vmapped(executor="vectorized") == Vmapped(executor="vectorised")
    x, y = torch.zeros(2, 1), torch.tensor([0, 1])
    assert Dataset("d", x, y, x, y, 2, learned=("means",)).learnt == ("means",)
    with pytest.raises(TypeError, match="optimizer and optimiser are two spellings"):
        fedopt(0.1, 2, optimizer="yogi", optimiser="yogi")


def test_a_users_target_in_a_list_keeps_its_words():
    own = "{_target_:mine.learned,inner:{a:1},optimizer:vectorized}"
    cfg = compose(f"mixing=krum mixing.before=[{own},nearest_neighbor_mixing]").cfg
    assert cfg.mixing.before == [
        {"_target_": "mine.learned", "inner": {"a": 1}, "optimizer": "vectorized"},
        "nearest_neighbour_mixing",
    ]


def test_a_subclass_keeps_its_own_field():
    @dataclass(frozen=True)
    class Mine(ChunkedTopK):
        quantizer: str = ""

    mine = Mine(0.1, quantiser=QSGD(), quantizer="own")
    assert (mine.quantiser, mine.quantizer) == (QSGD(), "own")


@pytest.mark.extended
@pytest.mark.parametrize(
    "line",
    [
        "strategy=fedopt strategy.optimizer=yogi name=${strategy.optimizer}",
        "strategy=fedopt name=${oc.select:strategy.optimizer}",
        "strategy=strategies.flora strategy.optimizer=adamw",
        "strategy=own strategy._target_=strategies.fedopt +strategy.optimizer=sgd",
        "strategy=fedopt ~strategy.optimizer",
        "strategy=fedopt strategy.optimizer=sgd +per_strategy.fedopt.strategy.optimizer=yogi",
        f"uplink=qtopk {QUANTIZER}.levels=4",
        "downlink=chunk_qtopk downlink.compressor={quantizer:{bits:3}}",
        "mixing=krum mixing.before=[bucketing,nearest_neighbor_mixing]",
        "runtime.executor=vectorized",
        "dataset=on_nodes dataset.learned=[means]",
    ],
)
def test_both_spellings_store_the_same_run(line):
    american, british = (
        build_run_metadata(compose(one)) for one in (line, to_stored_spelling(line))
    )
    assert json.dumps(american) == json.dumps(british)


@pytest.mark.extended
@pytest.mark.parametrize(
    "text", ["strategy: {optimizer: yogi}", "per_strategy: {fedopt: {strategy.optimizer: yogi}}"]
)
def test_a_file_takes_the_alias_and_the_command_overrides_it(tmp_path, text):
    line = write_experiment(tmp_path, "fedopt", text)
    assert compose(line).cfg == compose("strategy=fedopt strategy.optimiser=yogi").cfg
    for key in ("optimizer", "optimiser"):
        assert compose(f"{line} strategy.{key}=sgd").cfg.strategy.optimiser == "sgd"


def test_both_spellings_at_once_are_refused(tmp_path):
    in_file = write_experiment(tmp_path, "fedopt", "strategy: {optimizer: sgd, optimiser: sgd}")
    for line in (in_file, "strategy=fedopt strategy.optimiser=sgd strategy.optimizer=yogi"):
        with pytest.raises(ConfigError, match=r"strategy\.optimiser are two spellings"):
            compose(line)


def test_keys_and_values_of_the_user_are_not_renamed(tmp_path):
    line = write_experiment(tmp_path, "fedopt", "strategy: {optimizer: own}\noptimizer: learned")
    cfg = compose(f"{line} strategy._target_=mine.f strategy.optimiser=sgd name=${{optimizer}}").cfg
    assert (cfg.strategy.optimizer, cfg.strategy.optimiser, cfg.name) == ("own", "sgd", "learned")
    cfg = compose(f"uplink=qtopk uplink.compressor._target_=mine.Subclass +{QUANTIZER}=1").cfg
    assert (cfg.uplink.compressor.quantizer, cfg.uplink.compressor.quantiser.levels) == (1, 16)


@pytest.mark.extended
@pytest.mark.usefixtures("no_sweep_report")
def test_each_job_of_a_sweep_resolves_the_key_for_its_own_target(cli, here):
    (here / "mine.py").write_text(OWN)
    line = "-m strategy=fedopt,mine.method strategy.optimizer=sgd rounds=1 K=2 hydra.sweep.dir=s"
    assert cli(*line.split()).code == 0
    ours, own = (json.loads((here / f"s/{n}/summary.json").read_text()) for n in (0, 1))
    assert "strategy.optimiser=sgd" in ours["overrides"]
    assert own["config"]["strategy"].keys() & {"optimizer", "optimiser"} == {"optimizer"}


@pytest.mark.extended
@pytest.mark.usefixtures("no_sweep_report")
def test_a_sweep_is_repeated_resumed_and_reported_in_either_spelling(cli, here, capsys):
    line = "-m strategy=fedopt strategy.optimizer=sgd,yogi rounds=1 K=2 H=1 hydra.sweep.dir=s"
    assert cli(*to_stored_spelling(line).split()).code == 0
    again = cli(*line.split())
    assert again.code == 0 and "2 of 2 runs are in s already" in again.out
    assert cli("resume=s", "rounds=2").code == 0
    assert cli("resume=s/0", "strategy.optimizer=sgd").code == 0
    assert "would change" in cli("resume=s/0", "strategy.optimizer=yogi").refused
    for flags in (
        "--only strategy.optimizer=sgd",
        "--across strategy.optimizer --label optimizer=O",
    ):
        report(["s", *flags.split()])
        american = capsys.readouterr().out
        report(["s", *to_stored_spelling(flags).split()])
        assert american == capsys.readouterr().out


@pytest.mark.extended
def test_a_wrong_call_is_still_reported_in_one_line(cli, here):
    assert "missing 1 required" in cli("uplink=qtopk", f"~{QUANTIZER}").refused
    (here / "mine.py").write_text("from strategies import fedopt\ndef f(lr, period): fedopt(x=1)")
    assert "mine.py, line 2: TypeError" in cli("strategy=mine.f").refused


@pytest.mark.extended
def test_sites_receive_the_stored_keys(tmp_path):
    lab = Lab(tmp_path)
    lab.run("strategy=fedopt strategy.optimizer=yogi rounds=1")
    (line,) = {*filter(None, map(_read_overrides, lab.messages))}
    assert "strategy.optimiser=yogi" in shlex.split(line) and "optimizer" not in line


@pytest.mark.parametrize(
    ("chosen", "rule"),
    [
        ("strategy=qsparse_local_sgd", f"{QUANTIZER}._target_={BINS}"),
        ("strategy=fedopt", "per_strategy.fedopt.strategy.optimizer=yogi"),
    ],
)
def test_a_rule_takes_the_alias_under_a_builtin_strategy_only(chosen, rule):
    check_overrides(parse_literal_overrides(f"{chosen} +{to_stored_spelling(rule)}"), [rule], {})
    with pytest.raises(NotAllowed):
        line = f"strategy=mine +{to_stored_spelling(rule)}"
        check_overrides(parse_literal_overrides(line), [rule, "strategy=mine"], {})


def test_a_rule_takes_the_alias_and_admits_nothing_else():
    rule = f"{QUANTIZER}._target_={BINS}"
    check_overrides(parse_literal_overrides(f"uplink=qtopk {to_stored_spelling(rule)}"), [rule], {})
    for line in (
        f"uplink=qtopk {QUANTIZER}._target_=other.Class",
        f"uplink=qtopk {to_stored_spelling(QUANTIZER)}._target_=other.Class",
        f"uplink=qtopk uplink.compressor._target_=mine.Own {to_stored_spelling(rule)}",
        "model.optimiser=1",
    ):
        rules = [rule, "model.optimizer", "uplink.compressor._target_=mine.Own"]
        with pytest.raises(NotAllowed):
            check_overrides(parse_literal_overrides(line), rules, {})
