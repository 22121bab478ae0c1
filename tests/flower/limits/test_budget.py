"""A site charges every request to its budget, and nothing else depends on its rows."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
import pandas as pd
import pytest
from flwr.app import Message

import fedlocal
from fedlocal.api.scoring_trial import ScoringDryRun
from fedlocal.flower.deploy import command, doctor
from fedlocal.flower.deploy.allow.admission import Bundle
from fedlocal.flower.deploy.allow.rules import build_bundle, load_site_allowlist
from fedlocal.flower.limits.budget import (
    charge_privacy_budget,
    choose_renyi_order,
    describe_spent_privacy_budget,
    read_remaining_budget,
)
from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.node.node import Node
from fedlocal.flower.protocol.records import compute_checksum
from fedlocal.flower.protocol.refusals import STALE_MODEL, BudgetSpent, Declined, encode_refusal
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.objective import Objective
from fedlocal.runs.results.tensor_files import read_dp_guarantee
from fedlocal.settings.errors import ConfigError
from tests.support.flower.ruled_lab import PRIVATE, PUBLIC, compute_filter_epsilon, write_budget
from tests.support.flower.traffic import SECURE, site_of
from tests.support.paths import ROOT
from tests.support.rounds.private_runs import is_epsilon_of

pytestmark = pytest.mark.extended


@pytest.fixture
def lab(lab):
    lab.set_rules(write_budget(8))
    return lab


@pytest.fixture
def limits(tmp_path):
    return Limits(str(tmp_path), 8, 1e-5)


def read_record(lab):
    return json.loads((lab.home / "west/budget.json").read_text())


def examine_west(lab, monkeypatch):
    monkeypatch.setattr(doctor, "_check_connection", lambda *_: [])
    return {check.name: check for check in doctor.diagnose_folder(lab.home / "west")}


def test_three_runs_with_a_kill_between_record_and_reply(lab, monkeypatch):
    train, calls = Node.train, []

    def die_in_second_round(node, *arguments):
        calls.append(node)
        if len(calls) == 6:
            raise KeyboardInterrupt
        return train(node, *arguments)

    lab.run_in("1", f"{PRIVATE} rounds=2")
    second = f"privacy=example privacy.noise=3 batch_size=4 H=5 rounds=3 {SECURE}"
    monkeypatch.setattr(Node, "train", die_in_second_round)
    with pytest.raises(KeyboardInterrupt):
        lab.run_in("2", second)
    lab.run_in("2", second)
    assert lab.summary()["privacy"]["sites"][2]["epsilon"] == is_epsilon_of(3, 20, 0.2)
    lab.run_in("3", "privacy=example privacy.noise=9 strategy=scaffold batch_size=0 rounds=1")
    expected = compute_filter_epsilon(4, (2, 0.4, 4), (3, 0.2, 15 + 5), (9, 1, 2))
    total = sum(one["divergence"] for one in read_record(lab)["charges"])
    assert total + np.log(3 / 4) - np.log(4e-5) / 3 == pytest.approx(expected, rel=1e-12)
    found = examine_west(lab, monkeypatch)["budget"].text
    assert f"epsilon {expected:.4g} of 8 is spent at delta 1e-05 (runs: 3, steps: 26" in found


@pytest.mark.parametrize("masks", ["", SECURE])
def test_the_run_ends_with_the_last_model_that_the_budget_allows(lab, masks, caplog, capsys):
    settings = f"{PRIVATE} H=10 {masks} evaluate.every=100 dataset.test={lab.table('north')}"
    lab.run(settings)
    summary, done = lab.summary(), lab.rounds_done()
    within, beyond = (compute_filter_epsilon(4, (2, 0.4, 10 * n)) for n in (done, done + 1))
    assert within <= 8 < beyond and read_record(lab)["requests"] == done == summary["round"]
    assert [one["steps"] / 10 for one in summary["privacy"]["sites"]] == [done] * 3
    assert "site west refuses" in summary["privacy"]["ended_by"] and summary["test_loss"] > 0
    assert f", west {summary['epsilon']:.3g}\n" in capsys.readouterr().out
    assert "so the run will end early" in caplog.text
    assert "allow.epsilon=8" in (lab.home / "west/audit.jsonl").read_text()
    assert read_dp_guarantee(lab.model_at("west") / "model.safetensors")[0] == summary["epsilon"]
    assert len(fedlocal.predict(lab.model_at("west"), lab.table("west"))) == 20
    lab.run(settings)
    assert lab.summary() == summary
    with pytest.raises(
        ConfigError, match=r"west covers \d of the 60 steps ahead, which is less"
    ) as error:
        lab.run_in("next", settings)
    advised = re.search(r"privacy\.noise=\S+", str(error.value))[0]
    lab.run_in("next", f"{settings} {advised}")
    assert lab.rounds_done() == 6


def test_after_a_refused_request_no_site_pays_for_a_round_beyond_the_budget(lab):
    answer = lab.app
    refusals = [encode_refusal(STALE_MODEL, "send the whole model")]

    def refuse_once(message, context):
        if refusals and "broadcast" in message.content and site_of(lab, message) == "west":
            return Message(refusals.pop(), reply_to=message)
        return answer(message, context)

    lab.app = refuse_once
    lab.run(f"{PRIVATE} H=10 runtime.min_nodes=2")
    steps = [site["steps"] for site in lab.summary()["privacy"]["sites"]]
    # West misses the first round, and its budget covers four more.
    assert lab.answered() == [2, 3, 3, 3, 3]
    assert steps == [50, 50, 40]


@pytest.mark.parametrize(("budget", "steps"), [(50, [60, 60, 60]), (1, [30, 30, 20])])
def test_a_budget_that_changes_during_a_run_applies_at_once(lab, budget, steps):
    lab.events[2] = lambda: lab.set_rules(write_budget(budget))
    lab.run(f"{PRIVATE} H=10 {SECURE}")
    assert [one["steps"] for one in lab.summary()["privacy"]["sites"]] == steps
    assert lab.answered() == [3] * (steps[2] // 10)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ("", "admits only DP-SGD"),
        ("batch_order=epoch", "admits only DP-SGD"),
        ("privacy=client", "admits only DP-SGD"),
        ("privacy=example privacy.noise=0", "needs a privacy.noise from"),
        (f"{PRIVATE} privacy.clip=1e-30", "needs a privacy.clip from"),
        (f"{PRIVATE} evaluate.clients=true", "admits no scores"),
        (f"{PRIVATE} strategy=fine_tuned evaluate.clients=false", "no fine-tuning"),
        (f"{PRIVATE} dataset.missing=[outcome:ill]", "omit dataset.missing"),
        (f"{PRIVATE} loss=cross_entropy loss.ignore_index=1", "per-example losses"),
        (f"{PRIVATE} dataset.group=age", "omit dataset.group"),
        (f"{PRIVATE} dataset.preparation=HOME/other.json", "a copy of the site's pinned file"),
    ],
)
def test_other_runs_are_refused_before_anything_is_charged(lab, settings, reason):
    lab.use_only("south", "west")
    (lab.home / "other.json").write_text(json.dumps(PUBLIC | {"columns": {"age": [0, 100]}}))
    with pytest.raises(NodesMissing, match=f"site west: .*{reason}"):
        lab.run(settings.replace("HOME", str(lab.home)))
    assert not (lab.home / "west/budget.json").exists()


@pytest.mark.parametrize(
    ("change", "charged"),
    [
        ({"steps": [7]}, 7),
        ({"steps": [-7]}, 0),
        ({"steps": [1, 7]}, 0),
        ({"members": [0, 0], "steps": [1, 1]}, 0),
        ({"gradients_only": True}, 0),
        ({"scores": True}, 0),
        ({"overrides": "model.batch_norm=true"}, 0),
        ({"overrides": "strategy=fedsam"}, 0),
        ({"overrides": "strategy=qffl"}, 0),
    ],
    ids=str,
)
def test_the_node_judges_the_request_that_it_receives(lab, change, charged):
    def carry(message):
        if "broadcast" in message.content and site_of(lab, message) == "west":
            head = message.content["pact"]
            head.update(
                change | {"overrides": f"{head['overrides']} {change.get('overrides', '')}"}
            )
            head["checksum"] = compute_checksum(head)
        return (message,)

    lab.carry = carry
    lab.use_only("west")
    with suppress(ConfigError, NodesMissing):
        lab.run(f"{PRIVATE} rounds=1 runtime.patience_seconds=0")
    assert f"steps: {charged}," in describe_spent_privacy_budget(
        load_site_allowlist(lab.home / "west").limits
    )
    replies = (one for one in lab.list_replies() if one.metadata.message_type == "train")
    sent = ["uploads" in one.content for one in replies if site_of(lab, one) == "west"]
    assert sent and any(sent) == bool(charged)


def test_only_charged_steps_can_read_the_rows(lab, monkeypatch):
    lab.use_only("west")
    train, calls = Node.train, []
    monkeypatch.setattr(Node, "train", lambda *given: calls.append(given) or train(*given))
    lab.run(f"{PRIVATE} rounds=1")
    sim = calls[-1][0].sim
    assert not any(t.any() for t in (sim.objective.x, sim.objective.y, sim.clients.x))
    with pytest.raises(RuntimeError, match="was not charged to the budget"):
        train(*calls[-1])
    assert [one.name for one in (lab.home / "west/state").iterdir()] == ["budget"]


def test_the_handshake_does_not_depend_on_the_values(lab):
    lab.use_only("west")

    def greet():
        lab.messages.clear()
        with pytest.raises(ConfigError, match="less than a round"):
            lab.run(f"{PRIVATE} H=1000")
        return dict(lab.list_replies()[-1].content["machine"])

    before = greet()
    table = pd.read_csv(lab.table("west")).assign(outcome="ill", dose=np.nan)
    table.to_csv(lab.table("west"), index=False)
    assert greet() == before


@pytest.mark.parametrize("failure", [np.nan, np.inf, None])
def test_a_row_whose_gradient_fails_counts_as_zero(lab, monkeypatch, failure, recwarn):
    compute, train = Objective.gradient_on, Node.train

    def fail_for_ill(objective, x, own, inputs, targets, batch):
        grad = compute(objective, x, own, inputs, targets, batch)
        return grad._replace(shared=grad.shared * failure) if targets.item() else grad

    def train_west(node, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(Objective, "gradient_on", fail_for_ill)
            return train(node, *arguments)

    lab.use_only("west")
    monkeypatch.setattr(Node, "train", train_west)
    assert np.isfinite(lab.run_in("1", f"{PRIVATE} rounds=1 batch_size=0")).all()
    assert lab.answered() == [1] and not lab.list_refusals()
    assert any("counts as zero" in str(one.message) for one in recwarn) == (failure is None)


def test_an_app_with_code_is_refused_even_if_it_is_listed(lab, tmp_path):
    lab.use_only("west")
    (tmp_path / "app").mkdir()
    (tmp_path / "app/mine.py").write_text("")
    lab.bundle = Bundle(build_bundle(tmp_path / "app"))
    lab.set_rules(write_budget(8))
    with pytest.raises(NodesMissing, match="a budget admits only built-in components"):
        lab.run(PRIVATE)


def test_statistics_of_rows_cannot_be_pinned(lab, monkeypatch):
    lab.use_only("west")
    (lab.home / "west/public.json").write_text((lab.home / "columns.json").read_text())
    check = examine_west(lab, monkeypatch)["preparation"]
    assert not check.ok and "a budget needs public knowledge" in check.text
    with pytest.raises(NodesMissing, match=r"allow\.preparation cannot be used"):
        lab.run(f"{PRIVATE} dataset.preparation={lab.home}/columns.json")


@pytest.mark.parametrize("damage", ["missing", "cut", "edited", "older"])
def test_an_unusable_record_refuses_until_it_is_restored(limits, tmp_path, damage):
    path, copies = tmp_path / "budget.json", []
    for _ in range(2):
        charge_privacy_budget(limits, "run", 2, 0.1, 5)
        copies.append(path.read_text())
    texts = {
        "cut": copies[1][:50],
        "edited": copies[1].replace(": 10,", ": 1,"),
        "older": copies[0],
    }
    path.unlink() if damage == "missing" else path.write_text(texts[damage])
    with pytest.raises(Declined, match="damaged, missing or cannot be written"):
        charge_privacy_budget(limits, "run", 2, 0.1, 5)
    with pytest.raises(ValueError, match=r"budget\.json"):
        describe_spent_privacy_budget(limits)
    path.write_text(copies[1])
    assert "steps: 10," in describe_spent_privacy_budget(limits)


def test_parallel_requests_cannot_overspend(limits):
    def is_charged(run):
        with suppress(BudgetSpent):
            charge_privacy_budget(limits, str(run), 2, 0.4, 1)
            return True
        return False

    left = read_remaining_budget(limits).count_steps(2, 0.4)
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(is_charged, range(2 * left))) == left > 10
    assert f"steps: {left}," in describe_spent_privacy_budget(limits)


def test_another_budget_keeps_the_order_and_the_charges(limits):
    charge_privacy_budget(limits, "run", 2, 0.4, 10)
    found = describe_spent_privacy_budget(Limits(limits.folder, 1, 1e-5))
    assert found.startswith(
        f"100.0 % used; epsilon {compute_filter_epsilon(4, (2, 0.4, 10)):.4g} of 1 "
    )


def test_describe_refuses_under_a_budget(lab, capsys, monkeypatch):
    def describe(*words):
        with suppress(SystemExit):
            command.main(["describe", *map(str, words)])
        output = capsys.readouterr()
        assert bool(output.out) != ("has a privacy budget" in output.err)
        return output.out

    monkeypatch.chdir(lab.home)
    assert describe(lab.table("north")) and not describe(lab.table("west"), "--node", "north")
    table = lab.table("west").rename("train.csv")
    assert describe(table, "--node", "north") and not describe(table)


def test_doctor_warns_of_absent_limits(lab, monkeypatch):
    assert not any(str(one).startswith("warn") for one in examine_west(lab, monkeypatch).values())
    lab.set_rules("least_rows = 20\nsecure_aggregation = true")
    checks = examine_west(lab, monkeypatch).values()
    warned = [one.name for one in checks if one.ok and str(one).startswith("warn")]
    assert warned == [f"allow.{key}" for key in "epsilon require preparation fixed_weights".split()]


def test_the_manuals_rules_are_valid_and_its_figures_are_dp_accountings(tmp_path):
    docs = ROOT / "docs"
    sections = re.findall(r"```toml(.*?)```", (docs / "deploy/site-rules.md").read_text(), re.S)
    rows = re.findall(r"\n\| (\d.*) \|", (docs / "reference/allow.md").read_text())
    assert (len(sections), len(rows)) == (3, 6)
    for section in sections:
        (tmp_path / "node.toml").write_text(section.replace("HASH", "a" * 64))
        assert load_site_allowlist(tmp_path).limits.list_active_keys()
    for row in rows:
        budget, count, steps, noise, own = map(float, row.replace(",", "").split("|"))
        order, rest = choose_renyi_order(budget, 1e-5), (32 / count, int(steps))
        enough, less = (compute_filter_epsilon(order, (z, *rest)) for z in (noise, noise - 0.01))
        assert enough <= budget < less
        assert round(is_epsilon_of(noise, int(steps), 32 / count).expected, 2) == own


def test_no_row_decides_the_scoring(lab, monkeypatch):
    decide = ScoringDryRun.decide
    sites_with_rows = set()

    def record_rows(trial, stated):
        if any(one.x.any() or one.y.any() for one in trial.sources.values()):
            sites_with_rows.update(trial.data.clients.here)
        return decide(trial, stated)

    monkeypatch.setattr(ScoringDryRun, "decide", record_rows)
    lab.run(f"{PRIVATE} rounds=1")
    assert sites_with_rows == {0, 1}
    assert json.loads((lab.model_at("west") / "scoring.json").read_text())["outputs"] == "logits"
