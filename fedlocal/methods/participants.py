"""The client and the server as the hooks of a `fedlocal.Method` see them, and their logs."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Integral, Real
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.methods.batches import ClientDataset, ClientLoader, RoundBatches
from fedlocal.methods.optimizers import (
    ClientOptimizer,
    StepSchedule,
    create_optimizer,
    find_active_lr_schedule,
    get_active_lr_schedule,
)
from fedlocal.methods.packing import Number
from fedlocal.rounds.metrics import EPSILON, LOCAL_LOSS, NON_EVALUATION_COLUMNS
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import MethodError
from fedlocal.utils.machine.device import has_float64

# Prefixes of the columns that evaluations fill.
_EVALUATION_PREFIXES = ("train_loss", "test_", "validation_", "client_", "personal_")
# Names with another meaning in a run's metrics or summary.
_RESERVED_NAMES = {
    *NON_EVALUATION_COLUMNS, EPSILON, "seed", "name", "config", "choices", "overrides",
    "used", "format", "device", "executor", "divergence", "diverged", "privacy", "published",
    "versions", "sites",
} - {LOCAL_LOSS}  # fmt: skip


class RoundMetricLog:
    """Collects the metric values that one client or the server logs in a round."""

    def __init__(self) -> None:
        self._values: dict[str, list[Number]] = {}

    def add(self, values: Mapping[str, Any]) -> None:
        """Record one value for each name."""
        for name, value in values.items():
            column_values = self._values.setdefault(to_column_name(name), [])
            is_on_gpu = isinstance(value, Tensor) and value.numel() == 1 and not value.is_cpu
            if is_on_gpu and has_float64(value.device) and not value.is_complex():
                # A copy, since the hook may change the tensor before the host reads it.
                column_values.append(value.detach().to(torch.float64, copy=True).view(()))
            else:
                column_values.append(convert_metric_to_float(name, value))

    def compute_means(self) -> dict[str, Number]:
        """Return the mean of each column's values; `read_numbers` awaits those on a GPU."""
        return {column: sum(values) / len(values) for column, values in self._values.items()}


@dataclass(eq=False, repr=False)
class Client:
    """The `client` argument of a `fedlocal.Method`'s hooks, such as `train`.

    It gives one call of a hook access to the client's model, data and state. Its attributes cannot
    be assigned.

    Attributes:
        id: The client's number, from 0 to K - 1.
        round: The number of the round, from 1; 0 in `setup_client`.
        model: The model to train, in train mode. Before each `train` it is reset to how
            `setup_client` left it, unless models last between rounds (`keeps_models`, or a model
            per client).
        loss: The run's loss function, (output, target) -> scalar.
        num_examples: The number of the client's training examples.
        state: A dict that lasts between rounds. It holds plain data, such as tensors, numbers and
            containers of them, and the modules and optimizers that `setup_client` created.
        device: The device of the model, the batches and the message.
        public: The unlabeled inputs from `simulate(public=)`, which all clients and the server may
            read, or None.
    """

    id: int
    round: int
    model: nn.Module
    loss: Callable[..., Tensor]
    num_examples: int
    state: dict[Any, Any]
    device: torch.device
    public: Any
    _create_model: Callable[[int], nn.Module]
    _schedule: StepSchedule
    _logs: RoundMetricLog = field(default_factory=RoundMetricLog)

    def batches(self, *, all_examples: bool = False) -> RoundBatches:
        """Return an iterator over the round's batches, on the device and augmented.

        It has a length. The first call of a round gives the batches that built-in strategies get
        with the same seed, and each further call draws new ones. Every batch that `train` takes
        counts as a local step in the ledger and on the simulated clock.

        Args:
            all_examples: Yield each of the client's training examples once, in order and without
                augmentation.
        """
        drawer = self._schedule.drawer
        return drawer.read_all_examples() if all_examples else drawer.draw_batches()

    @property
    def dataset(self) -> ClientDataset:
        """The client's training examples on the CPU, with the run's attack and augmentation.

        Its `collate_fn` joins examples as the run does. Reading it counts no steps.
        """
        # Before a loader forks its workers.
        self._schedule.drawer.dataset.open_reader()
        return ClientDataset(self._schedule.drawer)

    def loader(self, *, drop_last: bool | None = None) -> ClientLoader:
        """Return a `DataLoader` over `dataset`, with the run's batch size, collation and seed.

        Each pass is an epoch in a new order. Its batches are on the device, and each counts as a
        local step. With `batch_order="replacement"`, or "epoch" with `drop_last` or a sampler, a
        pass instead has the next `len(loader)` whole batches of the sequence that `batches` reads.

        Args:
            drop_last: Whether to leave out an incomplete batch. None follows the `DataLoader` that
                the run was given, and keeps that batch if there is none.
        """
        return ClientLoader(self._schedule.drawer, drop_last)

    def count_steps(self, n: int) -> None:
        """Add local steps whose batches came from another loader, such as a library's.

        Args:
            n: The number of these batches.
        """
        if not isinstance(n, Integral) or n < 0:
            raise MethodError(f"client.count_steps needs a whole number from 0, got {n!r:.60}")
        self._schedule.drawer.add_steps(int(n))

    def optimizer(self, params: Iterable[Any] | None = None) -> ClientOptimizer:
        """Return a new torch optimizer with the run's learning rates, momentum, decay and clipping.

        Args:
            params: Parameters or parameter groups; by default those of `model`.
        """
        return create_optimizer(self.model.parameters() if params is None else params)

    @property
    def lr(self) -> float:
        """The learning rate of the current step, which follows the run's schedule."""
        return get_active_lr_schedule().query_current_lr()

    def new_model(self, client_id: int) -> nn.Module:
        """Return a new model of any client, as `Server.new_model` does.

        Args:
            client_id: The client, from 0 to K - 1.
        """
        return self._create_model(client_id)

    def log(self, **values: float | Tensor) -> None:
        """Record metrics of `train`, each of which becomes a column of the run.

        A column holds the mean of each client's values in the round, and then the mean over the
        clients, weighted by their examples. The name `loss` gives the column `local_loss`.

        Args:
            values: Numbers, or tensors with one element.
        """
        self._logs.add(values)

    def __setattr__(self, name: str, value: Any) -> None:
        _set_field_once(self, "client", name, value)

    def __repr__(self) -> str:
        return f"Client(id={self.id}, round={self.round}, num_examples={self.num_examples})"


@dataclass(eq=False, repr=False)
class Server:
    """The `server` argument of a `fedlocal.Method`'s hooks, such as `broadcast` and `aggregate`.

    Its attributes cannot be assigned, except that `setup_server` may assign `model`.

    Attributes:
        model: The global model, in train mode. It is None if the run has a model per client, unless
            `setup_server` assigns one.
        round: The number of the round, from 1; 0 in `setup_server`.
        state: A dict that lasts between rounds. It holds plain data, such as tensors, numbers and
            containers of them, and the modules and optimizers that `setup_server` created.
        selected: The sorted ids of the round's clients. In `aggregate`, only those whose replies
            arrive.
        num_examples: The number of training examples of each of the K clients, by id.
        device: The device of the model and the replies.
        public: The run's unlabeled public inputs: a tensor [n, ...] on the device, another object
            as `simulate(public=)` got it, or None.
    """

    model: nn.Module | None
    round: int
    state: dict[Any, Any]
    selected: list[int]
    num_examples: Sequence[int]
    device: torch.device
    public: Any
    _create_model: Callable[[int], nn.Module]
    _weights: FloatArray
    _logs: RoundMetricLog = field(default_factory=RoundMetricLog)

    def new_model(self, client_id: int) -> nn.Module:
        """Return a new model with a client's architecture and initial weights, on the device.

        Args:
            client_id: The client, from 0 to K - 1.
        """
        return self._create_model(client_id)

    def log(self, **values: float | Tensor) -> None:
        """Record metrics of the round; each becomes a column with the mean of its values.

        Args:
            values: Numbers, or tensors with one element.
        """
        self._logs.add(values)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "model" and vars(self).get("round") == 0:
            vars(self)[name] = value
        else:
            _set_field_once(self, "server", name, value)

    def __repr__(self) -> str:
        return f"Server(round={self.round}, selected={self.selected})"


def get_aggregation_weights(server: Server) -> FloatArray:
    """Return the unnormalized aggregation weights of all K clients, by default their data sizes."""
    return server._weights


def find_client_lr_schedule(client: Client) -> StepSchedule | None:
    """Return the learning rate schedule for a client's local steps, or None if there is none.

    User code may pass its own stand-in object for a `Client`. That object has no schedule, so the
    schedule of the currently running client hook is returned; outside of a hook, None.
    """
    schedule = getattr(client, "_schedule", None)
    return schedule if isinstance(schedule, StepSchedule) else find_active_lr_schedule()


def get_logged_metrics(participant: Client | Server) -> RoundMetricLog:
    """Return the metrics that hooks have recorded with `client.log` or `server.log`."""
    return participant._logs


def _set_field_once(participant: Client | Server, role: str, name: str, value: Any) -> None:
    """Implement `__setattr__` of `Client` and `Server`, whose fields can be set only once.

    These objects are temporary, so a value that a hook assigned would be lost. `role` is "client"
    or "server", for the error message.

    Raises:
        MethodError: `name` is not a field, or the field already holds another object.
    """
    attributes = vars(participant)
    if name in participant.__dataclass_fields__ and attributes.setdefault(name, value) is value:
        return
    advice = {
        "model": f"change the model in place, for example with {role}.model.load_state_dict()",
        "state": f"change its entries, for example with {role}.state.update()",
    }
    remedy = advice.get(name, f"keep the value in {role}.state[{name!r}]")
    raise MethodError(f"{role}.{name} cannot be assigned; {remedy}")


def to_column_name(name: str) -> str:
    """Return the column name for a logged metric; raise MethodError if reserved or invalid."""
    if name in _RESERVED_NAMES or name.startswith(_EVALUATION_PREFIXES) or not name.isidentifier():
        raise MethodError(
            f"log() got the name {name!r}, which the run uses itself or which is no identifier;"
            " choose another name, or log(loss=...) for the training loss"
        )
    return LOCAL_LOSS if name == "loss" else name


def convert_metric_to_float(name: str, value: Any) -> float:
    """Convert a number or a one-element tensor to a float; else raise MethodError with `name`."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return float(value.detach())
    if not isinstance(value, Real):
        kind = f"tensor {[*value.shape]}" if isinstance(value, Tensor) else type(value).__name__
        raise MethodError(f"the metric {name} is a {kind}, and must be one number")
    return float(value)
