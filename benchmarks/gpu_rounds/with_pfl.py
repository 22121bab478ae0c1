"""FedAvg in pfl-research 0.6.0, with the settings of its image benchmark."""

import asyncio
import os
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.gpu_rounds.cases import LEARNING_RATE, AfterRound, Task
from benchmarks.gpu_rounds.with_torch import compute_loss

NEVER = 10**6


class Network(nn.Sequential):
    """A model with the two methods that pfl calls."""

    def loss(self, x: Tensor, y: Tensor, eval: bool = False) -> Tensor:
        return compute_loss(self.train(not eval), x, y.long())

    def metrics(self, x: Tensor, y: Tensor, eval: bool = True) -> dict:
        # pfl evaluates the first round whatever the interval.
        return {}


def train_with_pfl(task: Task, after_round: AfterRound, rank: int, size: int, store: Path) -> None:
    """Train as one of `size` processes that share the device, and meet through the file `store`."""
    os.environ["PFL_PYTORCH_DEVICE"] = str(task.device)
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.aggregate.weighting import WeightByUser
    from pfl.algorithm.base import NNAlgorithmParams
    from pfl.algorithm.federated_averaging import FederatedAveraging
    from pfl.callback.base import TrainingProcessCallback
    from pfl.data.federated_dataset import FederatedDataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.metrics import Metrics
    from pfl.model.pytorch import PyTorchModel

    class Reporter(TrainingProcessCallback):
        def after_central_iteration(self, *_: Any, central_iteration: int) -> tuple[bool, Metrics]:
            after_round(f"{size} processes" if size > 1 else "one process", lambda: network)
            if central_iteration == 0 and size > 1:
                # The others must not begin the timed rounds while rank 0 waits for its turn.
                torch.distributed.barrier()
            return False, Metrics()

    if size > 1:
        _join_processes(rank, size, store)
    np.random.seed(0)
    # pfl expects an event loop, which Python 3.14 does not create by itself.
    asyncio.set_event_loop(asyncio.new_event_loop())
    x, y = task.x.to(task.device), task.y.to(task.device)
    if task.name == "pfl":
        # pfl's own benchmark of this case stores the images so.
        x = x.contiguous(memory_format=torch.channels_last)
    users = dict(enumerate(zip(x.split(task.sizes), y.split(task.sizes), strict=True)))
    data = FederatedDataset.from_slices(users, get_user_sampler("minimize_reuse", list(users)))
    network = Network(task.model).to(task.device)
    server_optimizer = torch.optim.SGD(network.parameters(), 1.0)
    # pfl prints the metrics of every round.
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
        FederatedAveraging().run(
            algorithm_params=NNAlgorithmParams(
                central_num_iterations=NEVER,
                evaluation_frequency=NEVER,
                train_cohort_size=len(users),
                val_cohort_size=0,
            ),
            backend=SimulatedBackend(data, data, postprocessors=[WeightByUser()]),
            model=PyTorchModel(network, torch.optim.SGD, server_optimizer),
            model_train_params=NNTrainHyperParams(
                local_num_epochs=1,
                local_learning_rate=LEARNING_RATE,
                local_batch_size=task.case.batch,
            ),
            model_eval_params=NNEvalHyperParams(local_batch_size=None),
            callbacks=[Reporter()],
        )


def _join_processes(rank: int, size: int, store: Path) -> None:
    """Let pfl sum over Gloo on loopback. It would choose NCCL, which needs a GPU per process."""
    from pfl.internal.ops.pytorch_ops import distributed

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.distributed.init_process_group("gloo", store.as_uri(), rank=rank, world_size=size)
    distributed._global_rank, distributed._world_size = rank, size
