"""Metrics of users at sites: their scores reach the server, under the sites' rules."""

import pandas as pd
import pytest

from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.flower.deploy.allow.overrides import is_defined_in_app
from fedlocal.flower.protocol.transport import NodesMissing
from tests.support.data.descriptions import describe_table
from tests.support.flower.ruled_lab import PRIVATE, RuledLab, write_budget
from tests.support.model_metrics import count_hits
from tests.support.prices import write_prices

TARGET = "metrics.hits._target_=tests.support.model_metrics.count_hits"
SCORED = f"+{TARGET} evaluate.clients=true rounds=2"


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy", [pytest.param("fedavg", marks=pytest.mark.slow), "ditto", "fedlocal.Method"]
)
def test_sites_report_model_metrics_and_pooled_states(lab, strategy):
    pytest.importorskip("torchmetrics")
    pooled = "+metrics.micro={_target_:torchmetrics.Accuracy,task:multiclass,num_classes:2}"
    lab.use_only("north", "south")
    lab.run(f"{SCORED} {pooled} strategy={strategy}")
    table = pd.read_csv(lab.folder / "clients.csv")
    assert table.hits_rows.tolist() == table.test_examples.tolist()
    assert table.hits_exact_match.tolist() == pytest.approx(table.accuracy.tolist())
    summary = lab.summary()
    assert summary["client_micro_pooled"] == pytest.approx(summary["client_accuracy_pooled"])


def measure_errors(outputs, targets):
    return {"mae": (outputs - targets).abs().mean()}


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["fedavg", "fedlocal.Method"])
def test_sites_report_dicts_and_errors_in_file_units(lab, strategy):
    lab.use_only("north", "south")
    rows = pd.concat([write_prices(lab.table("north"), 60), write_prices(lab.table("south"), 50)])
    descriptions = {name: describe_table(lab.table(name), "price") for name in lab.names}
    (lab.home / "columns.json").write_text(build_shared_preprocessing(descriptions).to_json())
    mine = f"+metrics.mine._target_={__name__}.measure_errors"
    lab.run(f"metrics=mae {mine} evaluate.clients=true rounds=1 strategy={strategy}")
    table = pd.read_csv(lab.folder / "clients.csv")
    expected = table.mine_mae * rows.price.std(ddof=0)
    assert table.mae_file_units.tolist() == pytest.approx(expected.tolist())
    assert lab.summary()["client_mae_file_units_mean"] == pytest.approx(expected.mean())
    assert "client_mine_mean" not in lab.summary()


def test_a_decorated_function_is_code_of_the_app():
    assert is_defined_in_app(
        "scores.wer", {"scores.py": b"@fedlocal.ModelMetric\ndef wer(m, b): ..."}
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rules", "is_in_app", "settings", "reason"),
    [
        ("", False, "", "is not a function or class"),
        ("least_rows = 1000", True, "", "least_rows"),
        (write_budget(8), True, PRIVATE, "admits no scores"),
    ],
)
def test_rules_refuse_it_before_it_runs(tmp_path, monkeypatch, rules, is_in_app, settings, reason):
    calls = []
    monkeypatch.setattr(count_hits, "function", lambda model, batches: calls.append(model))
    if is_in_app:
        monkeypatch.setattr(
            "fedlocal.flower.deploy.allow.overrides.is_defined_in_app", lambda *_: True
        )
    lab = RuledLab(tmp_path)
    lab.use_only("west")
    lab.set_rules(rules)
    with pytest.raises(NodesMissing, match=reason):
        lab.run(f"{SCORED} {settings}")
    assert not calls
