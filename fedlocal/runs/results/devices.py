"""The devices of a run's server and nodes, for the run's banner and summary."""

import re
from abc import ABC, abstractmethod
from collections import Counter
from typing import Protocol, runtime_checkable

import torch

from fedlocal.methods.simulation import AnySimulation, get_device
from fedlocal.utils.device import describe_device

# Matches what `describe_devices` returns for a run with nodes.
NODE_DEVICES_PATTERN = re.compile(r"\bdevice [^;]+; nodes: .+")


@runtime_checkable
class _NodePopulation(Protocol):
    """Population whose nodes have reported their devices."""

    @property
    def node_devices(self) -> tuple[str, ...]: ...


class DevicePlanner(ABC):
    """An engine that knows the devices of its nodes before it starts them."""

    @abstractmethod
    def _plan_node_devices(self, server: torch.device) -> list[torch.device]:
        """Return the device of each node, given that of the server."""


def get_node_devices(sim: AnySimulation) -> tuple[str, ...]:
    """Return the device of each node, by partition id; () if the clients are in this process."""
    return sim.population.node_devices if isinstance(sim.population, _NodePopulation) else ()


def describe_devices(sim: AnySimulation, engine: object = None) -> str:
    """Return a text such as "device cpu; nodes: 2 on cuda:0 (NVIDIA A100), 1 on cpu".

    Until the nodes have reported their devices, the text has the engine's planned devices.
    """
    server = f"device {describe_device(get_device(sim))}"
    names = get_node_devices(sim)
    if not names and isinstance(engine, DevicePlanner):
        names = [*map(describe_device, engine._plan_node_devices(get_device(sim)))]
    nodes = ", ".join(f"{count} on {name}" for name, count in Counter(names).items())
    return f"{server}; nodes: {nodes}" if nodes else server
