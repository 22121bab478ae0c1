"""Refuse runs that the server would plan wrongly because it cannot see a site's data."""

from fedlocal.data.clients.clients import Clients
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.flower.refusals import Refused
from fedlocal.methods.simulation import AnySimulation
from fedlocal.objective.checks.batch_checks import list_running_statistic_names
from fedlocal.rounds.simulation import Simulation


def check_server_assumptions(sim: AnySimulation, client: int) -> None:
    """Raise Refused if the site's data contradict what the server assumes without seeing them.

    The server assumes which model buffers change in training, and how many steps an epoch has.
    """
    if isinstance(sim, Simulation):
        _check_expected_buffer_updates(sim)
        period = sim.strategy.period
        batch_size = sim.batch_size
    else:
        period = sim.period
        batch_size = sim.data.batch_size
    if isinstance(clients := sim.clients, LoaderClients):
        plain_clients = Clients(clients.x, clients.y, clients.chunks, clients.counts)
        actual_steps = period.steps(period.init(), 0, clients.epochs(batch_size))
        planned_steps = period.steps(period.init(), 0, plain_clients.epochs(batch_size))
        if actual_steps[client] != planned_steps[client]:
            raise Refused(
                "drop_last or the sampler of its DataLoader changes the length of an epoch, which"
                " the server computes from the row count; give H in place of epochs"
            )


def _check_expected_buffer_updates(sim: Simulation) -> None:
    """Raise Refused if training updates other model buffers than the server assumes.

    With `dataset.structured=true`, the server assumes that exactly the BatchNorm running statistics
    change. Other runs are not checked.
    """
    updated_buffers = sim.objective.layout.buffers.names
    assumed_buffers = list_running_statistic_names(sim.objective.model)
    if sim.origin.is_structured and {*updated_buffers} != {*assumed_buffers}:
        raise Refused(
            "with dataset.structured=true, training must change the running statistics of all"
            " BatchNorm layers and no other buffer; give model.buffers=frozen, or use a"
            " fedlocal.Method"
        )
