"""Loaders, quantized models and accumulation with `forward` give nodes the simulation's bits."""

import pytest

from fedlocal import read_rows
from fedlocal.builders.run import build
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.server_app import app as server_app
from fedlocal.jobs.run import run_job
from fedlocal.settings.compose import build_run_metadata, compose
from tests.support.flower import site_examples, training_code
from tests.support.run_folders import drop_wall_time, read_bits

pytestmark = pytest.mark.extended

MINE = training_code.__name__
SITES = site_examples.__name__
RUN = "K=3 H=2 rounds=2 batch_size=8 dtype=float32 device=cpu evaluate.every=1"
POOLED = f"dataset=own dataset._target_={SITES}.pool +dataset.form=arrays partition=natural"
ON_NODES = "dataset=on_nodes dataset.num_classes=2"
QUANTIZED = f"model=own model._target_={MINE}.create_quantized +model.bits"
LINEAR = f"model=own model._target_={MINE}.create_linear"
ACCUMULATED = f"{LINEAR} accumulate=3 model.forward={MINE}.compute_micro_loss"
CASES = {
    "loader": f"strategy={MINE}.WithLoader model=mlp",
    "kept_loader": f"strategy={MINE}.WithKeptLoader model=mlp",
    "8_bits": f"strategy=fedavg {QUANTIZED}=8",
    "4_bits": f"strategy=fedavg {QUANTIZED}=4",
    "8_bits_method": f"strategy=fedlocal.Method {QUANTIZED}=8",
    "4_bits_hooks": f"strategy={MINE}.WithLoader {QUANTIZED}=4",
    "accumulate": f"strategy=fedavg {ACCUMULATED}",
    "accumulate_method": f"strategy=fedlocal.Method {ACCUMULATED}",
}
SLOW = dict.fromkeys(["kept_loader", "4_bits", "8_bits_method"], pytest.mark.slow)


@pytest.fixture(params=[pytest.param(name, marks=SLOW.get(name, ())) for name in CASES])
def settings(request):
    if QUANTIZED in CASES[request.param]:
        pytest.importorskip("bitsandbytes")
    return f"{RUN} {CASES[request.param]}"


@pytest.fixture
def simulated(settings, tmp_path_factory):
    folder = tmp_path_factory.mktemp("simulated")
    composed = compose(f"{POOLED} {settings} runtime=loop")
    run_job(build(composed.cfg), folder, build_run_metadata(composed), None)
    return folder


def run_on_nodes(folder, overrides, configs):
    config = {"overrides": overrides, "folder": str(folder), "sweep": ""}
    run_in_process(server_app, client_app, len(configs), config, configs)
    return folder


def test_sites_with_their_own_data_equal_the_simulation(settings, simulated, tmp_path):
    configs = []
    for site in range(3):
        file = tmp_path / f"site{site}.py"
        file.write_text(
            f"from {SITES} import *\ndef load(): return create_sets('arrays', [{site}])"
        )
        configs.append({"data": f"{file}:load"})
    form = "structured=true" if ACCUMULATED in settings else "input_shape=[3]"
    folder = run_on_nodes(tmp_path / "run", f"{ON_NODES} dataset.{form} {settings}", configs)
    assert read_bits(folder / "model.safetensors") == read_bits(simulated / "model.safetensors")
    for row, expected in zip(read_rows(folder), read_rows(simulated), strict=True):
        for column in ("local_steps", "local_loss", "uplink_bytes", "downlink_bytes"):
            assert row[column] == expected[column]


@pytest.mark.slow
def test_nodes_with_several_clients_equal_the_simulation(settings, simulated, tmp_path):
    folder = run_on_nodes(tmp_path / "run", f"{POOLED} {settings}", [{}, {}])
    assert read_bits(folder / "model.safetensors") == read_bits(simulated / "model.safetensors")
    assert drop_wall_time(read_rows(folder)) == drop_wall_time(read_rows(simulated))
