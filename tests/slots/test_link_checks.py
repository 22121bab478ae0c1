from dataclasses import replace

import pytest

import strategies as s
from fedlocal.slots import ParamSpec
from fedlocal.slots.compress import QSGD, Cast, ErrorFeedback, RandomK, ScaledSign, TopK
from fedlocal.slots.correction import Chain, Proximal
from fedlocal.slots.link_checks import describe_unstable_pairs, report_stability
from strategies.feddyn import CorrectedMean
from tests.support.problems.least_squares import least_squares, simulate

SPEC = ParamSpec(("weight",), ((10, 10),))
SPARSE = ErrorFeedback(TopK(0.1))
SIGNS = ErrorFeedback(ScaledSign())


class OwnMean(CorrectedMean):
    list_instabilities = "a member of the user's"


def chain(strategy):
    return replace(strategy, correction=Chain(Proximal(0.1), strategy.correction))


@pytest.mark.parametrize(
    ("strategy", "links", "phrase"),
    [
        (s.vrl_sgd(drift_rate=1), {"uplink": SPARSE}, "uplink=ErrorFeedback(TopK)"),
        (chain(s.vrl_sgd(drift_rate=0.5)), {"uplink": SPARSE}, "at drift_rate=0.5"),
        (s.scaffold(drift_rate=1), {"uplink": RandomK(0.5)}, "leave strategy.drift_rate out"),
        (s.vrl_sgd(), {"downlink": TopK(0.1)}, "downlink.error_feedback=true"),
        (chain(s.scaffnew()), {"uplink": SPARSE}, "uplink=two_bit"),
        (s.feddyn(), {"downlink": SPARSE}, "downlink=fp8"),
    ],
)
def test_an_unstable_pair_has_one_warning(strategy, links, phrase):
    (warning,) = describe_unstable_pairs(replace(strategy, **links).bind(SPEC), SPEC.size)
    assert phrase in warning


@pytest.mark.parametrize(
    "strategy",
    [
        s.vrl_sgd(uplink=SPARSE, downlink=SPARSE),
        s.vrl_sgd(drift_rate=0.15, uplink=SPARSE, downlink=QSGD(4)),
        s.vrl_sgd(drift_rate=1, uplink=SIGNS),
        s.vrl_sgd(downlink=Cast("fp16")),
        replace(s.scaffold(), downlink=TopK(0.1)),
        replace(s.scaffnew(), uplink=SIGNS),
        replace(s.feddyn(), uplink=RandomK(0.25), downlink=ErrorFeedback(TopK(0.5))),
        replace(s.feddyn(), outer=OwnMean(), uplink=SPARSE),
    ],
)
def test_other_pairs_have_none(strategy):
    assert not describe_unstable_pairs(strategy.bind(SPEC), SPEC.size)


def test_a_run_prints_only_a_rate_below_one(capsys):
    problem = least_squares(dim=10)
    simulate(problem, s.vrl_sgd(0.05, 1, uplink=SIGNS), 1)
    assert "drift_rate" not in capsys.readouterr().err
    simulate(problem, s.vrl_sgd(0.05, 1, uplink=SPARSE), 1)
    assert "drift_rate=0.1, chosen for the uplink" in capsys.readouterr().err


def test_the_advice_on_divergence_names_the_pair():
    strategy = s.vrl_sgd(1e60, 1, drift_rate=1, uplink=SPARSE)
    first, growth, end = simulate(least_squares(dim=10), strategy, 9).stored_warnings
    assert growth.startswith("round 2: the clients' loss is") and f"; {first}. Otherwise" in growth
    assert end.startswith("the run ended") and f"; {first}. Otherwise" in end


@pytest.mark.extended
def test_the_rate_is_relayed_from_the_log_of_flowers_engine(capsys):
    from fedlocal.flower.engine.runtime import _print_log_line_if_relevant

    report_stability(s.vrl_sgd(uplink=SPARSE).bind(SPEC), SPEC.size)
    _print_log_line_if_relevant("", capsys.readouterr().err.strip())
    assert "drift_rate=0.1" in capsys.readouterr().out
