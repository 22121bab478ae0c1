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
class _HasNodeDevices(Protocol):
    """A set of clients that run on Flower nodes, which have reported their compute devices."""

    @property
    def node_devices(self) -> tuple[str, ...]: ...


class DevicePlanner(ABC):
    """Interface of an execution engine that assigns devices to client processes (nodes).

    It lets a run print the nodes' devices before the nodes have started.
    """

    @abstractmethod
    def _plan_node_devices(self, server: torch.device) -> list[torch.device]:
        """Return the device of each node, given that of the server."""


def get_node_devices(sim: AnySimulation) -> tuple[str, ...]:
    """Return each Flower node's device, ordered by partition id; () for in-process clients."""
    return sim.population.node_devices if isinstance(sim.population, _HasNodeDevices) else ()


def describe_devices(sim: AnySimulation, engine: object = None) -> str:
    """Describe the compute devices of the server and of any client processes (nodes).

    An example is "device cpu; nodes: 2 on cuda:0 (NVIDIA A100), 1 on cpu". Until the nodes have
    reported their devices, the text has those that `engine` plans, if it is a `DevicePlanner`.
    """
    server = f"device {describe_device(get_device(sim))}"
    names = get_node_devices(sim)
    if not names and isinstance(engine, DevicePlanner):
        names = [*map(describe_device, engine._plan_node_devices(get_device(sim)))]
    nodes = ", ".join(f"{count} on {name}" for name, count in Counter(names).items())
    return f"{server}; nodes: {nodes}" if nodes else server
