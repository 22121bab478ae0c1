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


class _Delay(lr_scheduler.LRScheduler):
    def __init__(self, optimizer, successor):
        self.successor = successor
        super().__init__(optimizer)

    def step(self):
        self.last_epoch += 1
        if self.last_epoch > 1:
            self.successor.step()


class NestedScheduler(KeptOptimizer):
    def create_scheduler(self, optimizer):
        return _Delay(optimizer, lr_scheduler.CosineAnnealingLR(optimizer, 9))


class _Lookahead(torch.optim.Optimizer):
    """Does not call the base constructor, and counts its steps in an attribute."""

    def __init__(self, inner):
        self.inner, self.param_groups, self.count = inner, inner.param_groups, 0
        self.state = {p: {"slow": p.detach().clone()} for p in inner.param_groups[0]["params"]}
        for name in ("zero_grad", "state_dict", "load_state_dict"):
            setattr(self, name, getattr(inner, name))

    def step(self):
        self.inner.step()
        self.count += 1
        if self.count % 3 == 0:
            for parameter, state in self.state.items():
                parameter.data.copy_(state["slow"].lerp_(parameter.data, 0.5))


class Lookahead(KeptOptimizer):
    def create_optimizer(self, model):
        return _Lookahead(super().create_optimizer(model))


class OptimizerWithGenerator(KeptOptimizer):
    def create_optimizer(self, model):
        optimizer = super().create_optimizer(model)
        optimizer.generator = torch.Generator().manual_seed(5)
        return optimizer

    def end_step(self, client):
        noise = torch.randn(3, generator=client.state["optimizer"].generator)
        client.model.head.bias.data += noise / 50


class StateOnParameters(KeptOptimizer):
    """An optimizer's statistic is an attribute of each parameter."""

    def create_optimizer(self, model):
        for parameter in model.parameters():
            parameter.curvature = 0.0
        return super().create_optimizer(model)

    def end_step(self, client):
        for parameter in client.model.parameters():
            parameter.curvature += parameter.grad.square()
            parameter.data /= 1 + parameter.curvature


class OptimizerInBackward:
    def setup_client(self, client):
        optimizers = {p: torch.optim.SGD([p], self.lr, 0.5) for p in client.model.parameters()}
        client.state["optimizers"] = [*optimizers.values()]

        def update(parameter):
            optimizers[parameter].step()
            parameter.grad = None

        for parameter in optimizers:
            parameter.register_post_accumulate_grad_hook(update)

    def train(self, client, message):
        client.model.load_state_dict(message)
        for x, y in client.batches():
            client.loss(client.model(x), y).backward()
        return client.model.state_dict()


class ManualDecay(KeptOptimizer):
    def create_optimizer(self, model):
        groups = [
            {"params": model.stem.parameters(), "lr": 0.02},
            {"params": model.head.parameters()},
        ]
        return torch.optim.AdamW(groups, 0.01)

    def end_step(self, client):
        client.state["optimizer"].param_groups[0]["lr"] *= 0.9
