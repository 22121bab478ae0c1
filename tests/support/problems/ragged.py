"""A small ragged problem, as a Simulation of any strategy."""

from dataclasses import replace
from math import prod

import torch
from torch import nn

from fedlocal import DropOut, Evaluate, Loop, Strategy
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.objective import Loss
from fedlocal.objective.objective import ModelOptions
from fedlocal.rounds.extensions.columns import Diagnostics
from fedlocal.rounds.extensions.order import attach_extensions
from fedlocal.rounds.simulation import Simulation

SIZES = (9, 4, 13, 6, 7)
ROUNDS = 4


def ragged_clients(dtype: torch.dtype | None = None) -> list[tuple[torch.Tensor, torch.Tensor]]:
    rng = torch.Generator().manual_seed(1)
    return [
        (torch.randn(n, 5, generator=rng, dtype=dtype), torch.randint(0, 3, (n,), generator=rng))
        for n in SIZES
    ]


def small_model() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3))
    # Its trials are the same in every run: tests/support/shortcuts/tried_once.py.
    model.tried_once = True  # type: ignore[assignment]
    return model


class Adapted(nn.Module):
    """A frozen linear layer with an adapter, under the names of peft, which is slow to import."""

    def __init__(self, inputs: int, outputs: int, rank: int = 2) -> None:
        super().__init__()
        self.base_layer = nn.Linear(inputs, outputs).requires_grad_(False)
        self.lora_A = nn.ModuleDict({"default": nn.Linear(inputs, rank, bias=False)})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(rank, outputs, bias=False)})
        self.scaling, self.fan_in_fan_out = {"default": 2.0}, False
        nn.init.zeros_(self.lora_B["default"].weight)  # type: ignore[arg-type]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base_layer(x) + 2.0 * self.lora_B["default"](self.lora_A["default"](x))


def adapted_classifier(input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), Adapted(prod(input_shape), num_outputs))


def model_for(strategy: Strategy) -> nn.Module:
    """The small model; for a method of adapters with one, in a layer that is larger than five."""
    if strategy.adapters is None:
        return small_model()
    with torch.random.fork_rng():
        torch.manual_seed(0)
        first = nn.Sequential(nn.Linear(5, 24), Adapted(24, 20))
        return nn.Sequential(first, nn.Tanh(), nn.Linear(20, 3))


def simulation(
    strategy: Strategy,
    runtime=None,
    rounds: int = ROUNDS,
    participation: float = 1.0,
    dtype: torch.dtype = torch.float64,
    faults: DropOut | None = None,
    every: int = 2,
    model: nn.Module | None = None,
    options: ModelOptions | None = None,
    device: str = "cpu",
    loss: Loss | None = None,
) -> Simulation:
    model = model or model_for(strategy)
    return prepare(
        Problem(model, ragged_clients(), loss, options=options or ModelOptions()),
        # Batches larger than the smallest client, so that they are ragged too.
        Algorithm(strategy, rounds, 6, participation, 3),
        Environment(runtime or Loop(), device, dtype, faults=faults),
        Observation(Evaluate(every=every)),
    )


def with_options(sim: Simulation, clock=None, diagnostics=(), **options) -> Simulation:
    """The run with these options of an `Environment` in place of its own."""
    kept = {type(each.options): each.options for each in sim.extensions if hasattr(each, "options")}
    names = {kind.__name__.lower().replace("dropout", "faults"): one for kind, one in kept.items()}
    given = [*Environment(**names | options).all_extensions, Diagnostics(diagnostics)]
    return attach_extensions(replace(sim, clock=clock or sim.clock), given)
