"""A stated compressor takes effect in a user's strategy or is refused, and a run names its own."""

import pytest

from fedlocal.builders.links import check_stated_links
from fedlocal.builders.run import build
from fedlocal.report.runs import create_run
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.compress import BinMeans, ErrorFeedback, Identity, TopK

pytestmark = pytest.mark.extended

CODE = """
from fedlocal.slots.compress import BinMeans, ErrorFeedback
from strategies import double_compression, vrl_sgd

OWN = ErrorFeedback(BinMeans(bits=2))

def takes(lr, period, uplink=OWN, downlink=OWN):
    return vrl_sgd(lr, period, uplink=uplink, downlink=downlink)

def wraps(lr, period, uplink=OWN):
    return double_compression(lr, period, uplink=uplink)

def fixes(lr, period):
    return vrl_sgd(lr, period, uplink=OWN)

def ignores(lr, period, uplink=None):
    return vrl_sgd(lr, period, uplink=OWN)

def plain(lr, period):
    return vrl_sgd(lr, period)
"""
OWN = ErrorFeedback(BinMeans(bits=2))
OWN_NAME = "ErrorFeedback(BinMeans)"
TOPK = ErrorFeedback(TopK(0.01))


@pytest.fixture(autouse=True)
def user_file(tmp_path, monkeypatch):
    (tmp_path / "linked.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)


def prepare(line, is_resumed=False):
    composed = compose(f"K=2 rounds=2 model=logistic {line}")
    job = build(composed.cfg)
    check_stated_links(composed, job, is_resumed)
    return job.simulation.strategy, build_run_metadata(composed, job.own_links)["choices"]


@pytest.mark.parametrize(
    ("line", "slot", "built", "name"),
    [
        ("takes", "uplink", OWN, OWN_NAME),
        ("takes uplink=identity", "uplink", Identity(), "identity"),
        ("takes uplink=identity", "downlink", OWN, OWN_NAME),
        ("takes downlink=topk", "downlink", TOPK, "topk"),
        ("wraps uplink=topk", "uplink", TOPK, "topk"),
        ("fixes", "uplink", OWN, OWN_NAME),
        ("fixes downlink=identity", "downlink", Identity(), "identity"),
        ("plain uplink=topk", "uplink", TOPK, "topk"),
    ],
)
def test_the_name_is_that_of_the_built_compressor(line, slot, built, name, caplog):
    strategy, choices = prepare(f"strategy=linked.{line}")
    assert (getattr(strategy, slot), choices[slot]) == (built, name)
    assert "error_feedback" not in caplog.text


@pytest.mark.parametrize("function", ["fixes", "ignores"])
@pytest.mark.parametrize("option", ["identity", "topk"])
def test_a_compressor_without_effect_is_refused(function, option):
    with pytest.raises(ConfigError) as caught:
        prepare(f"strategy=linked.{function} uplink={option}")
    assert f"linked.{function} has its own uplink, so uplink= would do nothing" in str(caught.value)
    assert "an argument `uplink` and pass that to its Strategy" in str(caught.value)


def test_a_compressor_is_not_stated_twice():
    own = "+strategy.uplink._target_=fedlocal.slots.compress.QSGD"
    assert prepare(f"strategy=linked.takes {own}")[1]["uplink"] == "QSGD"
    with pytest.raises(ConfigError, match=r"leave out either uplink= or strategy\.uplink"):
        prepare(f"strategy=linked.takes {own} uplink=topk")


def test_a_resumed_run_keeps_its_compressor_under_its_name():
    strategy, choices = prepare("strategy=linked.fixes uplink=identity", is_resumed=True)
    assert (strategy.uplink, choices["uplink"]) == (OWN, OWN_NAME)


def test_a_stored_run_that_says_identity_gets_the_name_of_its_compressor(tmp_path):
    summary = build_run_metadata(compose("strategy=linked.fixes"))
    summary["workload"] = {"uplink": "BinMeans", "downlink": ""}
    run = create_run(tmp_path, "run", [], summary)
    assert [*map(run.get_setting, ("uplink", "downlink"))] == ["BinMeans", "identity"]


@pytest.mark.parametrize(("given", "is_said"), [("", False), ("uplink.error_feedback=false", True)])
def test_only_a_stated_setting_is_called_idle(given, is_said, caplog):
    prepare(f"strategy=ef_sign_sgd uplink=plain_sign {given}")
    assert ("uplink.error_feedback=false does nothing" in caplog.text) == is_said
