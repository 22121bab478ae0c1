"""Run a job on nodes in this process, and compare saved models."""

from safetensors.torch import load_file

from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.server_app import app as server_app


def run_flower(folder, overrides, configs):
    config = {"overrides": " ".join(overrides), "folder": str(folder), "sweep": ""}
    run_in_process(server_app, client_app, len(configs), config, configs)
    return load_file(folder / "model.safetensors")


def are_equal(one, other):
    return all(one[name].equal(other[name]) for name in one)
