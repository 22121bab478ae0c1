"""A masked run continues without a site, and never repeats a sum that had that site."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest
import torch

from fedlocal import load_ledger
from fedlocal.flower.deploy.membership import (
    describe_roster_needed_to_resume,
    install_trusted_roster,
    list_run_sites,
    revoke_sites,
)
from fedlocal.flower.deploy.submissions import Submission
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.flower.server import masked_population, server_run
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import ROWS, Lab
from tests.support.flower.maskable_methods import FIRST, NEEDS, OTHERS
from tests.support.flower.traffic import SECURE

pytestmark = pytest.mark.extended

RUN = f"{SECURE} runtime.patience_seconds=0"


@pytest.fixture
def lab(tmp_path):
    (lab := Lab(tmp_path, {"east": 50} | ROWS)).pin_keys()
    return lab


def lose(lab, name, settings="", after=2):
    """Lose a site's reply in a round that the others answer, and revoke the site."""

    def carry(message):
        is_lost = message.metadata.src_node_id == [*lab.grid._nodes][lab.names.index(name)]
        return () if is_lost and lab.rounds_done() == after else (message,)

    lab.carry = carry
    with pytest.raises(NodesMissing):
        lab.run(f"{RUN} {settings}")
    link, submission = lab.home / "deployment/superlink", Submission(str(lab.folder), [SECURE], ".")
    revoke_sites(link, [name])
    lab.down.add(name)
    lab.assigned = list_run_sites(link, submission)
    assert "can resume without site" in describe_roster_needed_to_resume(link, submission)


def pin(lab, *names):
    for name in names or lab.assigned:
        install_trusted_roster(lab.home / name, lab.home / "deployment/superlink/roster.json")


def flatten(lab):
    return np.concatenate([np.ravel(one) for _, one in sorted(lab.weights().items())])


def train_in_numpy(lab, method, names, model, rounds):
    """Train a logistic model from zero control variates, on sites whose rows are all equal."""
    prepared = json.loads((lab.home / "columns.json").read_text())
    tables = [pd.read_csv(lab.table(name)) for name in names]
    x = [[(t[c["name"]][0] - c["mean"]) / c["scale"] for c in prepared["columns"]] for t in tables]
    x = np.column_stack([np.ones(len(names)), np.float32(x)])
    y = np.array([prepared["target"]["classes"].index(t["outcome"][0]) for t in tables])
    weights = np.array([1 if method.endswith("uniform") else len(t) for t in tables])
    weights, shifts, alpha = weights / weights.sum(), np.zeros_like(x), 0.1 * (method == "feddyn")
    for _ in range(rounds):
        local = np.tile(model, (len(x), 1))
        for _ in range(2):
            gradients = (1 / (1 + np.exp(-(local * x).sum(1))) - y)[:, None] * x
            local -= 0.1 * (gradients - shifts + alpha * (local - model))
        if alpha:
            shifts -= alpha * (local - model)
        elif method != "fedavg":
            shifts += (weights @ local - local) / 0.2
        model = weights @ local - (weights @ shifts / alpha if alpha else 0)
    return model


@pytest.mark.parametrize(
    ("method", "lost"),
    [
        pytest.param("fedavg", "east", marks=pytest.mark.slow),
        pytest.param("scaffold", "east", marks=pytest.mark.slow),
        ("scaffold strategy.weights=uniform", "west"),
        ("vrl_sgd", "south"),
        ("feddyn", "east"),
    ],
)
def test_the_run_continues_with_the_others_and_new_control_variates(lab, method, lost):
    lab.model = "model=logistic"
    for row, name in enumerate(lab.names):
        # With equal rows, the batches do not matter.
        table = pd.read_csv(lab.table(name))
        table.iloc[[row] * len(table)].to_csv(lab.table(name), index=False)
    lose(lab, lost, f"strategy={method}")
    start = train_in_numpy(lab, method, lab.names, np.zeros(3), 2)
    np.testing.assert_allclose(flatten(lab), start, rtol=0, atol=1e-12)
    pin(lab)
    lab.run(f"{RUN} strategy={method}")
    continued, last = flatten(lab), load_ledger(lab.folder / "ledger.npz").records[-1]
    assert lab.answered() == [4, 4, 0, 3, 3, 3] and lab.summary()["lost_sites"] == [lost]
    assert [lab.names[client] for client in last.clients] == lab.assigned
    assert [name for name in lab.names if lab.model_at(name).exists()] == lab.assigned
    expected = train_in_numpy(lab, method, lab.assigned, start, 3)
    np.testing.assert_allclose(continued, expected, rtol=0, atol=1e-12)


def test_the_mean_drift_is_reset_with_the_drifts(lab):
    settings = "strategy=vrl_sgd downlink=topk checkpoint.keep=true"

    def read_mean_drift():
        saved = load_checkpoint(lab.folder / "checkpoint", torch.device("cpu"))
        return saved.progress.state.server.downlink.drift

    lose(lab, "east", settings)
    assert read_mean_drift().any()
    pin(lab)
    lab.run(f"{RUN} {settings} rounds=3")
    assert not read_mean_drift().any()


def test_every_remaining_site_must_pin_the_smaller_roster(lab):
    lab.simulate_clients()
    lose(lab, "east")
    pin(lab, "north", "south")
    with pytest.raises(
        NodesMissing, match=r"site west cannot take part: .* the roster of north, south, west"
    ):
        lab.run(RUN)
    assert lab.rounds_done() == 2


@pytest.mark.parametrize("has_record", [True, False])
def test_a_node_refuses_a_round_that_it_has_answered(lab, monkeypatch, has_record):
    lose(lab, "east")
    pin(lab)
    for name in () if has_record else lab.names:
        shutil.rmtree(lab.home / name / "masked-sums")
    monkeypatch.setattr(masked_population, "read_lost_sites", lambda state: (0,))
    with pytest.raises(ConfigError, match="already answered round 3 in a sum over other sites"):
        lab.run(RUN)
    assert all("refused" in one.content for one in lab.messages[-6:] if "pact" not in one.content)


def test_a_new_run_needs_another_seed(lab):
    lose(lab, "east", after=1)
    pin(lab)
    lab.folder = lab.home / "new"
    with pytest.raises(ConfigError, match="the same first round together with site east"):
        lab.run(f"{RUN} K=3 model.hidden=[4]")
    lab.run(f"{RUN} K=3 seed=1 rounds=1")
    assert lab.answered() == [3]
    lab.folder = lab.home / "private"
    lab.run(f"{RUN} K=3 privacy=example privacy.noise=2 rounds=1")
    assert lab.answered() == [3]


@pytest.mark.parametrize("settings", ["batch_size=0", "batch_size=20", "strategy=mime"])
def test_full_batches_are_refused_by_the_server_and_by_the_nodes(lab, monkeypatch, settings):
    lose(lab, "east", settings, after=1)
    pin(lab)
    with pytest.raises(ConfigError, match="the run has lost site east: a run with full gradients"):
        lab.run(f"{RUN} {settings}")
    assert np.isfinite(flatten(lab)).all()
    monkeypatch.setattr(server_run, "check_resume_without_lost_sites", lambda *_: None)
    with pytest.raises(ConfigError, match="refuses the round: a run with full gradients"):
        lab.run(f"{RUN} {settings}")


def test_two_losses_in_a_private_run_keep_every_sites_account(tmp_path):
    (lab := Lab(tmp_path, {"east": 50, "far": 10} | ROWS)).pin_keys()
    settings = "strategy=scaffold privacy=example privacy.noise=2 rounds=7 downlink=qsgd"
    for name, after in (("east", 2), ("far", 4)):
        lose(lab, name, settings, after)
        pin(lab)
    lab.run(f"{RUN} {settings}")
    assert lab.answered() == [5, 5, 0, 4, 0, 3, 3]
    assert [one["steps"] for one in lab.summary()["privacy"]["sites"]] == [6, 10, 14, 14, 14]


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({*FIRST, *OTHERS} - {"mime", "fedlin", "one_shot"}))
def test_every_masked_method_continues(lab, name):
    lab.share_data("K=5 partition=iid evaluate.clients=false")
    settings = f"strategy={name} {NEEDS.get(name, '')}"
    lose(lab, "east", settings)
    pin(lab)
    lab.run(f"{RUN} {settings}")
    assert lab.answered() == [5, 5, 0, 3, 3, 3]
