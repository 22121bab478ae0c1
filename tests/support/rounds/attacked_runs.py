"""A small simulation with dishonest clients."""

import torch

from fedlocal import Vmapped
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from strategies import local_sgd
from tests.support.problems.ragged import model_for, ragged_clients

LOCAL_SGD = local_sgd(0.2, 3)


def simulation(attack, runtime=None, strategy=LOCAL_SGD, participation=0.8, rounds=4):
    return prepare(
        Problem(model_for(strategy), ragged_clients()),
        Algorithm(strategy, rounds=rounds, batch_size=6, participation=participation, seed=3),
        Environment(runtime or Vmapped(), "cpu", torch.float64, attack=attack),
        Observation(),
    )
