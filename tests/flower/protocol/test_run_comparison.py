"""A node whose run differs only by rounding takes part; any other says what differs."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from fedlocal.builders import run as building
from fedlocal.flower.node import build as node_build
from fedlocal.flower.protocol.run_comparison import (
    PARTS,
    fingerprint_settings_and_tensors,
    list_fingerprint_mismatches,
)
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.settings.compose import compose
from tests.support.flower.traffic import SECURE

pytestmark = pytest.mark.extended

DESCRIBE = """
import json, sys
from tests.flower.protocol.test_run_comparison import build, fingerprint_settings_and_tensors
print(json.dumps([fingerprint_settings_and_tensors(build(line)) for line in sys.argv[1:]]))
"""


def build(line):
    return building.build(compose(f"K=4 {line}").cfg).simulation


def scale_weights_at_west(monkeypatch, factor):
    create = building.build_configured_model

    def model_of(cfg, *arguments):
        model = create(cfg, *arguments)
        for parameter in model.parameters() if cfg.dataset.own_client == 2 else ():
            parameter.data *= factor
        return model

    monkeypatch.setattr(building, "build_configured_model", model_of)
    node_build.clear_node_caches()


def test_portable_kernels_build_the_same_runs():
    lines = [
        "strategy=fedper model.batch_norm=true",
        "model=resnet20_gn dataset.flat=false model.frozen=[first_layers]",
        "dataset=synthetic strategy=d_psgd",
        "strategy=fedlocal.Method",
    ]
    portable = os.environ | {"ATEN_CPU_CAPABILITY": "default"}
    output = subprocess.check_output([sys.executable, "-c", DESCRIBE, *lines], env=portable)
    for line, described in zip(lines, json.loads(output.splitlines()[-1]), strict=True):
        assert list_fingerprint_mismatches(build(line), described) == []


def test_one_changed_value_is_found():
    sim = build("model.frozen=[*bias]")
    described, (name, frozen) = (
        fingerprint_settings_and_tensors(sim),
        next(iter(sim.objective.constants.items())),
    )
    frozen[3] += 1e-3
    assert list_fingerprint_mismatches(sim, described) == [f"the frozen tensor {name}"]
    x = sim.clients.x.clone()
    x[1000] = x[1000].flip(0)
    other = replace(sim, clients=replace(sim.clients, x=x), batch_size=5)
    assert list_fingerprint_mismatches(other, fingerprint_settings_and_tensors(sim)) == [
        "batch_size",
        "the inputs",
    ]


@pytest.mark.parametrize(
    "settings",
    [
        f"strategy=scaffold {SECURE}",
        pytest.param("strategy=fedlocal.Method", marks=pytest.mark.slow),
    ],
)
def test_a_site_that_rounds_differently_joins_and_survives_a_restart(lab, monkeypatch, settings):
    def forget_comparison(message, context):
        if lab.rounds_done() == 2 and PARTS in context.state and not restarts:
            restarts.append(context.state.pop(PARTS))
        return answer(message, context)

    lab.pin_keys()
    settings += " rounds=4"
    lab.run(settings)
    expected, lab.folder, restarts = lab.weights(), lab.home / "mixed", []
    answer, lab.app = lab.app, forget_comparison
    scale_weights_at_west(monkeypatch, 1 + 2e-7)
    lab.run(settings)
    assert restarts and lab.answered() == [3] * 4 and lab.weights() == expected


def test_a_site_with_its_own_noise_may_round_differently(lab, monkeypatch):
    scale_weights_at_west(monkeypatch, 1 + 2e-7)
    lab.run("privacy=example privacy.noise=2 rounds=1")
    assert lab.answered() == [3]


def test_a_refusal_names_what_differs(lab, monkeypatch):
    scale_weights_at_west(monkeypatch, 1.001)
    with pytest.raises(NodesMissing, match=r"west: .* in the initial weights, the frozen tensor "):
        lab.run("model.frozen=[*bias]")
