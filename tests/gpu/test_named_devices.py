"""First lines and summaries name the devices; runs from before `runtime.gpus=null` resume."""

import json
import os
import shlex

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.engine import runtime
from fedlocal.flower.engine.engine import run_app
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.server_app import app as server_app
from fedlocal.jobs.provenance import load_origin, save_origin
from tests.support.flower.lab import Lab
from tests.support.flower.rig import Rig
from tests.support.problems import ragged

pytestmark = pytest.mark.extended

QUICK = "dataset=synthetic", "model=logistic", "K=2", "H=1", "rounds=2"
GPU = "gpu:0 (Fake GPU)"


@pytest.fixture(autouse=True)
def nodes_forget_their_runs():
    yield
    clear_node_caches()


def summary_in(folder):
    return json.loads((folder / "summary.json").read_text())


def test_a_run(gpu, cli, here):
    outcome = cli(*QUICK, "device=gpu", "hydra.run.dir=run")
    assert outcome.out.splitlines()[0].endswith(f"2 rounds; device {GPU}")
    summary = summary_in(here / "run")
    assert (summary["device"], summary["device_name"]) == ("gpu:0", "Fake GPU")
    assert "node_devices" not in summary


def test_masked_sums_of_updates_and_gradients(gpu, tmp_path):
    (lab := Lab(tmp_path)).pin_keys()
    lab.run("strategy=mime rounds=2 device=gpu runtime.secure_aggregation=true")
    assert lab.summary()["node_devices"] == [GPU] * 3
    plain = lab.undisturbed("strategy=mime rounds=2 device=cpu batch_order=round")
    torch.testing.assert_close(lab.weights(), plain, rtol=0, atol=1e-10)


def test_a_sweep_names_each_device_once(gpu, cli):
    lines = cli("-m", *QUICK, "device=gpu,cpu", "seed=0,1").out.splitlines()
    assert [one for one in lines if one.startswith("device ")] == [f"device {GPU}", "device cpu"]


@pytest.mark.parametrize(("device", "name"), [("gpu", "Fake GPU"), ("cpu", None)])
def test_a_result(gpu, device, name, tmp_path):
    run = nn.Linear(5, 3), ragged.ragged_clients(), strategies.fedavg(period=1), 1
    result = fedlocal.simulate(*run, device=device, progress=False)
    assert summary_in(result.save(tmp_path)).get("device_name") == name


def serve(folder, *lines):
    overrides = "\n".join(shlex.join([*QUICK, *line.split()]) for line in lines)
    run_in_process(server_app, client_app, 2, {"overrides": overrides, "folder": str(folder)})


def test_nodes_report_their_device_for_each_run(gpu, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(
        "fedlocal.jobs.run_files.draw_training_curves", lambda groups, path: path.touch()
    )
    serve(tmp_path, "device=gpu", "device=cpu")
    out = capsys.readouterr().out
    for index, device in enumerate([GPU, "cpu"]):
        assert f"2 rounds; device {device}; nodes: 2 on {device}\n" in out
        assert summary_in(tmp_path / str(index))["node_devices"] == [device, device]


@pytest.mark.parametrize(
    ("reported", "shown"), [(None, "an unknown device"), ("a\n" + "b" * 999, "a " + "b" * 98)]
)
def test_a_node_may_report_nothing_or_anything(reported, shown):
    def tamper(partition, kind, content):
        if kind == "query" and partition:
            del content["machine"]["device"]
            content["machine"].update({"device": reported} if reported else {})
        return content

    sim, state, _ = Rig(ragged.simulation(strategies.fedavg(period=1)), 2, tamper=tamper).run()
    assert sim.population.node_devices == ("cpu", shown) and state.round_index == sim.rounds


def test_the_first_line_names_the_devices_of_the_nodes(gpu, cli, engine_in_process):
    out = cli(*QUICK, "runtime=flower", "device=gpu").out
    assert out.splitlines()[0].endswith(f"; device {GPU}; nodes: 1 on {GPU}")
    assert out.count("nodes: ") == 1 and engine_in_process[0].gpus == 1


def test_nodes_that_report_other_devices_get_a_further_line(
    gpu, cli, engine_in_process, monkeypatch
):
    # Nodes in this process see the GPU although the engine gives them no share.
    on_cpu = runtime.assign_gpus(runtime.FlowerEngine(supernodes=2), "cpu", torch.device("cpu"))
    monkeypatch.setattr(runtime, "assign_gpus", lambda *_: on_cpu)
    out = cli(*QUICK, "runtime=flower", "runtime.gpus=0", "device=gpu").out
    first, _scoring, _start, second, *_ = out.splitlines()
    assert first.endswith(f"; device {GPU}; nodes: 2 on cpu")
    assert second == f"device {GPU}; nodes: 2 on {GPU}"


def as_of_former_default(folder):
    """Make a run look interrupted, and begun when `runtime.gpus` was 0 by default."""
    origin = load_origin(folder)
    origin.config["runtime"]["gpus"] = 0.0
    save_origin(folder, origin)
    (folder / "summary.json").unlink()
    return origin.overrides


def test_a_sweep_that_began_without_gpus_resumes(cli, here, engine_in_process):
    sweep = "-m", *QUICK, "runtime=flower", "seed=0,1", "hydra.sweep.dir=sweep"
    assert cli(*sweep).out.count("device cpu; nodes: 2 on cpu\n") == 1
    before = summary_in(here / "sweep/1")
    overrides = as_of_former_default(here / "sweep/1")
    for finished in (1, 2):
        outcome = cli(*sweep)
        assert outcome.code == 0 and f"{finished} of 2 runs are in" in outcome.out + outcome.err
    after = summary_in(here / "sweep/1")
    assert (after["overrides"], after["config"]["runtime"]["gpus"]) == (overrides, 0.0)
    assert (after["name"], after["params_sha256"]) == (before["name"], before["params_sha256"])


def test_a_deployed_run_that_began_without_gpus_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "fedlocal.jobs.run_files.draw_training_curves", lambda groups, path: path.touch()
    )
    serve(tmp_path, "runtime=flower")
    as_of_former_default(tmp_path)
    serve(tmp_path, "runtime=flower")
    assert summary_in(tmp_path)["config"]["runtime"]["gpus"] == 0.0


def test_windows_is_refused_before_the_data_are_read(cli, monkeypatch, tmp_path):
    monkeypatch.delattr(os, "fork")
    assert cli("runtime=flower", "K=2", "dataset=npz", "dataset.path=missing.npz").refused == (
        "fedlocal: runtime: Flower's engine needs Linux or macOS; on Windows run it in WSL 2, or"
        " use runtime=vmapped, which runs the same job in one process"
    )
    with pytest.raises(ValueError, match="needs Linux or macOS"):
        run_app(tmp_path)
