"""The preparation of many clients takes few calls for each of them."""

from cProfile import Profile

import numpy as np
import pytest
import torch

import partitions
from fedlocal import Clients
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.models import logistic
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.runs.record.description import compute_run_identity
from partitions.statistics import credit
from partitions.storage import save_npz
from strategies import local_sgd

pytestmark = pytest.mark.extended


def calls(scheme: str, num_clients: int, folder) -> int:
    """Count the calls of functions until the end of the first round."""
    labels = np.arange(8000) % 2
    x, y = torch.zeros(8000, 1), torch.from_numpy(labels)

    def first_round() -> None:
        made = getattr(partitions, scheme)(labels, num_clients, seed=0)
        split = partitions.Partition.of(made, num_clients, len(labels))
        save_npz(folder / "partition.npz", split, labels)
        sim = prepare(
            Problem(logistic((1,), 2), Clients(x, y, split.chunks, credit(split))),
            Algorithm(local_sgd(0.1, 2), 1, 4, 10 / num_clients),
            Environment(),
            Observation(),
        )
        compute_run_identity(sim)
        run_single_round(sim, init_run_state(sim))

    profile = Profile()
    profile.runcall(first_round)
    return sum(entry.callcount for entry in profile.getstats())


def test_calls_for_each_client(tmp_path):
    """About 16, most of them len(); a numpy function for each client would add some."""
    for scheme in ("iid", "shards", "dirichlet"):
        calls(scheme, 1000, tmp_path)
        added = calls(scheme, 4000, tmp_path) - calls(scheme, 2000, tmp_path)
        assert added / 2000 < 30
