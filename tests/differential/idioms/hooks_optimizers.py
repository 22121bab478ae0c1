"""Hooks that keep optimizers and schedulers between rounds."""

from copy import deepcopy

import torch
from torch.optim import lr_scheduler

from tests.differential.idioms.parts import (
    KeptOptimizer,
)
from tests.differential.plain_loop import average


class _CenteredGradients(torch.optim.Optimizer):
    """Shares its groups with an inner optimizer, whose momentum its `state_dict` omits."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.base = torch.optim.SGD(self.param_groups, momentum=0.7)
        self.param_groups = self.base.param_groups

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.grad -= parameter.grad.mean()
        self.base.step()


class WrappedOptimizer(KeptOptimizer):
    def create_optimizer(self, model):
        return _CenteredGradients(model.parameters())


class ScheduledWrapper(WrappedOptimizer):
    def create_scheduler(self, optimizer):
        return lr_scheduler.ExponentialLR(optimizer, 0.8)


class WarmupThenMilestones(KeptOptimizer):
    def create_scheduler(self, optimizer):
        phases = [lr_scheduler.LinearLR(optimizer, 0.2), lr_scheduler.MultiStepLR(optimizer, [2])]
        return lr_scheduler.SequentialLR(optimizer, phases, [5])


class _ShrinkingSGD(torch.optim.Optimizer):
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.data = 0.99 * parameter.data - group["lr"] * parameter.grad.data


class RebindingOptimizer(ScheduledWrapper):
    def create_optimizer(self, model):
        return _ShrinkingSGD(model.parameters(), {"lr": self.lr})


class RestoredOptimizer(KeptOptimizer):
    """Every other round returns to a copy of the optimizer's earlier `state_dict`."""

    def train(self, client, message):
        if client.round % 2:
            client.state["saved"] = deepcopy(client.state["optimizer"].state_dict())
        else:
            client.state["optimizer"].load_state_dict(client.state.pop("saved"))
        return super().train(client, message)


class ServerMomentum:
    def setup_server(self, server):
        server.state["sgd"] = torch.optim.SGD(server.model.parameters(), 0.7, 0.9, nesterov=True)

    @torch.no_grad()
    def aggregate(self, server, replies):
        models = [reply for _, reply in replies]
        for name, parameter in server.model.named_parameters():
            parameter.grad = parameter - average([one[name] for one in models], server.num_examples)
        server.state["sgd"].step()
