"""With `privacy.epsilon`, a site adds the noise with which the run fits its budget."""

import json
from dataclasses import replace

import pytest

from fedlocal.flower.limits.budget import (
    charge_privacy_budget,
    describe_spent_privacy_budget,
    read_remaining_budget,
)
from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.node.node import Node
from fedlocal.flower.server import site_noise
from fedlocal.objective.steps.private_gradients import SiteGradients
from fedlocal.settings.errors import ConfigError
from tests.support.flower.ruled_lab import compute_filter_epsilon, write_budget
from tests.support.flower.traffic import SECURE

pytestmark = pytest.mark.extended

RUN = "privacy=example privacy.epsilon=8 H=3 rounds=3"


def interrupt(lab, monkeypatch, line, call):
    """Run under budgets of 8 until this call of `Node.train`, which is charged."""
    train, calls = Node.train, []

    def train_or_die(node, *arguments):
        calls.append(node)
        if len(calls) == call:
            raise KeyboardInterrupt
        return train(node, *arguments)

    for name in lab.names:
        lab.set_rules(write_budget(8), name)
    monkeypatch.setattr(Node, "train", train_or_die)
    with pytest.raises(KeyboardInterrupt):
        lab.run(line)
    clear_node_caches()


def read_charged_noises(lab, name):
    record = json.loads((lab.home / name / "budget.json").read_text())
    return {one["noise"] for one in record["charges"]}


@pytest.mark.parametrize(
    ("call", "masks"), [pytest.param(3, "", marks=pytest.mark.slow), (6, SECURE)]
)
def test_the_run_and_a_repeated_round_fit_at_one_noise(lab, monkeypatch, call, masks):
    draw, drawn = SiteGradients.draw_gradient, set()
    monkeypatch.setattr(
        SiteGradients, "draw_gradient", lambda *given: drawn.add(given[0].noise) or draw(*given)
    )
    interrupt(lab, monkeypatch, f"{RUN} {masks}", call)
    lab.run(f"{RUN} {masks}")
    sites = lab.summary()["privacy"]["sites"]
    assert lab.rounds_done() == 3 and drawn == {site["noise"] for site in sites}
    for site in sites:
        noise, rate = site["noise"], site["sampling_rate"]
        assert read_charged_noises(lab, site["name"]) == {noise} and site["steps"] == 12
        fitting, smaller = (compute_filter_epsilon(4, (n, rate, 12)) for n in (noise, noise - 0.01))
        assert site["epsilon"] < fitting <= 8 < smaller


def test_a_run_that_began_with_calibrated_noise_keeps_it(lab, monkeypatch):
    lab.use_only("west")
    with monkeypatch.context() as before:
        before.setattr(site_noise, "fit_noise_to_budgets", lambda *_: {})
        interrupt(lab, monkeypatch, f"{RUN} H=1 rounds=9", 2)
    (noise,) = read_charged_noises(lab, "west")
    lab.run(f"{RUN} H=1 rounds=9")
    assert lab.summary()["privacy"]["sites"][0]["noise"] == noise and 1 < lab.rounds_done() < 9


def test_more_than_twice_the_noise_is_refused_before_any_charge(lab):
    lab.set_rules(write_budget(1))
    with pytest.raises(
        ConfigError, match=r"site west .* nothing was charged; .* privacy\.noise=\d"
    ):
        lab.run(RUN)
    assert not (lab.home / "west/budget.json").exists()


def test_the_used_share_and_the_price_of_a_changed_budget(tmp_path):
    limits, rate = Limits(str(tmp_path), 8, 1e-5), 32 / 300
    assert read_remaining_budget(limits).count_steps(1.07, rate) == 101
    charge_privacy_budget(
        limits, "run", 2, 0.1, read_remaining_budget(limits).count_steps(2, 0.1) // 2
    )
    assert describe_spent_privacy_budget(limits).startswith("50.0 % used")
    assert describe_spent_privacy_budget(replace(limits, epsilon=3)).startswith("100.0 % used")
    (tmp_path / "raised").mkdir()
    charge_privacy_budget(small := Limits(str(tmp_path / "raised"), 1, 1e-5), "pilot", 100, rate, 1)
    raised = read_remaining_budget(replace(small, epsilon=8))
    assert (raised.count_steps(1.07, rate), raised.find_min_noise(rate, 100)) == (1, 2)
