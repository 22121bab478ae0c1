"""The devices of a run's server and nodes, for the run's banner and summary."""

import re
from collections import Counter
from collections.abc import Sequence

import torch

from fedlocal.methods.simulation import AnySimulation, get_device
from fedlocal.rounds.population_interface import SitePopulation
from fedlocal.utils.device import describe_device

# Matches what `describe_devices` returns for a run with nodes.
NODE_DEVICES_PATTERN = re.compile(r"\bdevice [^;]+; nodes: .+")


def get_node_devices(sim: AnySimulation) -> tuple[str, ...]:
    """Return each Flower node's device, ordered by partition id; () for in-process clients."""
    return sim.population.node_devices if isinstance(sim.population, SitePopulation) else ()


def describe_devices(sim: AnySimulation, planned: Sequence[torch.device] = ()) -> str:
    """Describe the compute devices of the server and of any client processes (nodes).

    An example is "device cpu; nodes: 2 on cuda:0 (NVIDIA A100), 1 on cpu". Until the nodes have
    reported their devices, the text has the `planned` ones.
    """
    server = f"device {describe_device(get_device(sim))}"
    names = get_node_devices(sim) or map(describe_device, planned)
    nodes = ", ".join(f"{count} on {name}" for name, count in Counter(names).items())
    return f"{server}; nodes: {nodes}" if nodes else server
