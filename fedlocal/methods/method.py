"""The base class of methods in plain PyTorch. Its default hooks together are FedAvg."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

import torch
from torch import Tensor, nn

from fedlocal.methods.optimizers import create_optimizer, densify_gradients
from fedlocal.methods.packing import Flag, convert_to_python_bools, have_equal_elements, is_dense
from fedlocal.methods.participants import (
    Client,
    Server,
    find_client_lr_schedule,
    get_aggregation_weights,
)
from fedlocal.methods.protocol import AVERAGED_REPLIES
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import get_state_without_quantized, is_quantized
from fedlocal.objective.precision import call_in_at_least_float32, widen_to_float32
from fedlocal.objective.steps.micro_batches import backward_in_micro_batches
from fedlocal.rounds.evaluations.batch_scores import BatchScorer
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.utils.checks import MethodError
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.user_code import mark_package_as_user_code

_on_read = ContextVar[Callable[[], None] | None]("on_rate_read", default=None)


def _getattr_tracking_lr_reads(method: object, name: str) -> Any:
    """Return an attribute of a `fedlocal.Method`, and notify a listener if it is `lr`.

    This implements `Method.__getattribute__`, so that a run can warn of a method that never reads
    its learning rate. `listen_for_lr_reads` installs the listener. A property cannot do this,
    because a subclass's dataclass field would hide it.
    """
    if name == "lr" and (on_read := _on_read.get()):
        on_read()
    return object.__getattribute__(method, name)


@contextmanager
def listen_for_lr_reads(on_read: Callable[[], None] | None) -> Iterator[None]:
    """Call `on_read` whenever the block reads `Method.lr`; None turns the reports off."""
    token = _on_read.set(on_read)
    try:
        yield
    finally:
        _on_read.reset(token)


@dataclass(eq=False)
class Method:
    """A federated method, written as ordinary training code. Override the hooks that differ.

    In each round the server calls `broadcast` for every selected client, each client runs `train`,
    and the server runs `aggregate`. The default hooks together are FedAvg.

    A message or reply nests dicts, lists and tuples of tensors, numbers, strings and None. Keys are
    strings or integers. The receiver gets a copy on its own device, except of quantized weights.

    `self` holds settings only, and a hook that changes it is refused. Keep everything else in
    `server.state` or `client.state`. To add settings, make the subclass a dataclass, or pass
    `**settings` on to this constructor.

    Attributes:
        lr: Learning rate, which `client.optimizer()` and the default `train` use.
        period: Number of batches that `client.batches()` yields.
        epochs: Number of passes over the client's examples that `client.batches()` yields. It
            overrides `period` unless it is None.
        keeps_models: A class attribute. If it is True, each client's model lasts between rounds, is
            stored in checkpoints and is evaluated.
        gradients_per_step: A class attribute. The number of gradients that `train` computes for
            each batch, which the simulated clock charges.

    >>> import fedlocal
    >>> class Median(Method):
    ...     def aggregate(self, server, replies):
    ...         models = [reply for _, reply in replies]
    ...         for name, tensor in server.model.state_dict().items():
    ...             tensor.copy_(torch.stack([model[name] for model in models]).median(0).values)
    >>> clients = [(torch.randn(20, 2), torch.randint(0, 3, (20,))) for _ in range(3)]
    >>> result = fedlocal.simulate(nn.Linear(2, 3), clients, Median(period=5), 2, device="cpu")
    >>> result.history[-1]["local_steps"], result.ledger.uplink_bytes
    (10, 408)
    """

    lr: float = 0.1
    period: int = 20
    epochs: float | None = None
    keeps_models: ClassVar[bool] = False
    gradients_per_step: ClassVar[float] = 1

    # Hidden from type checkers, which would otherwise accept any attribute.
    if not TYPE_CHECKING:
        __getattribute__ = _getattr_tracking_lr_reads

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Count the subclass's package as the user's code, even if it is installed."""
        super().__init_subclass__(**keywords)
        mark_package_as_user_code(cls.__module__)

    def setup_server(self, server: Server) -> None:
        """Fill `server.state` before the first round, and again when a run resumes.

        Create all modules and optimizers of the state here; stored values are loaded into them.
        This is the only hook that may assign `server.model`.

        Args:
            server: The server, with the initial model.
        """

    def setup_client(self, client: Client) -> None:
        """Fill `client.state` before the client's first round, and again when a run resumes.

        Create all modules and optimizers of the state here; stored values are loaded into them.
        Changes to `client.model`, such as frozen layers and hooks, hold in this client's `train`.

        Args:
            client: The client, with its initial model.
        """

    def broadcast(self, server: Server, client_id: int) -> Any:
        """Return the message to one selected client; by default the global model's `state_dict`.

        Args:
            server: The server, before this round's `aggregate`.
            client_id: The receiver.
        """
        return None if server.model is None else _get_state_dict_to_send(self, server.model)

    def train(self, client: Client, message: Any) -> Any:
        """Train one client, and return its reply.

        By default, load the message, take a step of `client.optimizer()` on each batch, and return
        the model's `state_dict`. If the message is None, so is the reply.

        Args:
            client: The client. The default takes any object with `model`, `batches`, `loss` and
                `log`, so a subclass can replace one of them.
            message: A copy of what `broadcast` returned for this client.
        """
        model = client.model
        if message is not None:
            model.load_state_dict(message)
        if (schedule := find_client_lr_schedule(client)) is None:
            warn(
                "the default train got a substitute for a client outside of a client's hook, so it"
                " uses plain SGD at self.lr, without the run's optimizer settings and forward",
                stacklevel=2,
            )
            _run_local_steps(client, torch.optim.SGD(model.parameters(), self.lr), Task())
        else:
            # A hook may call this one in another thread.
            with schedule.activate():
                optimizer = create_optimizer(model.parameters(), self.lr)
                _run_local_steps(client, optimizer, schedule.drawer.task)
        return None if message is None else _get_state_dict_to_send(self, model)

    def aggregate(self, server: Server, replies: Iterable[tuple[int, Any]]) -> None:
        """Update `server.model` and `server.state` in place.

        By default, each reply is a `state_dict` or a part of one, and the global model becomes the
        mean of the replies, weighted by the clients' numbers of examples.

        Args:
            server: The server.
            replies: The pairs (client id, reply) in the order of the ids. Iterate over them once:
                a running sum needs the memory of one reply, and `dict(replies)` keeps all.
        """
        count = _average_into_global_model(server, replies)
        if not count and server.model is not None and not self.keeps_models:
            warn(
                f"no reply of {type(self).__name__}.train has weights, so the global model stays as"
                " it is; return client.model.state_dict(), or define aggregate",
                stacklevel=2,
            )

    def evaluate(self, model: nn.Module, batches: Iterable[Any]) -> dict[str, Any]:
        """Return the metrics of a model on one set of examples, by name.

        By default, score a classifier or regressor with the run's loss and metrics. The last entry
        of a batch holds the targets, and the other entries are the model's inputs.

        Args:
            model: The global model or a client's model, in eval mode and without gradients. Changes
                to it do not last.
            batches: The batches of the set, on the device and not augmented. Their `dataset` has
                its examples.
        """
        if (evaluation := CURRENT_EVALUATION.get(None)) is None:
            raise MethodError(
                "the default evaluate needs the run's loss; call it only from evaluate"
            )
        evaluation.score = evaluation.scorer.score(model, batches, evaluation.sizes)
        return dict(evaluation.score.values)


def _get_state_dict_to_send(method: Method, model: nn.Module) -> dict[str, Any]:
    """Return the model's `state_dict` for a message between the server and a client.

    Quantized weights, which never change, are omitted unless the method overrides `broadcast`,
    `train` or `aggregate`, whose code may expect them.
    """
    has_custom_hooks = overrides_hook(method, "broadcast", "train", "aggregate")
    return model.state_dict() if has_custom_hooks else get_state_without_quantized(model)


def _run_forward_backward(client: Client, task: Task, batch: Any) -> Tensor:
    """Run the forward and backward pass on a batch, and return the detached loss."""
    if task.micro_batches == 1:
        loss = call_in_at_least_float32(client.loss, *task.run(client.model, batch))
        loss.backward()
        return loss.detach()

    def compute_loss(micro_batch: Any) -> Tensor:
        output, targets = task.compute_tensors(client.model, micro_batch)
        return call_in_at_least_float32(client.loss, output, targets)

    parameters = client.model.parameters()
    return backward_in_micro_batches(compute_loss, batch, task.micro_batches, parameters)


def _run_local_steps(client: Client, optimizer: torch.optim.Optimizer, task: Task) -> None:
    """Take an optimizer step on each of the client's batches, and log the mean loss."""
    losses = []
    for batch in client.batches():
        optimizer.zero_grad()
        losses.append(_run_forward_backward(client, task, batch))
        densify_gradients(optimizer)
        optimizer.step()
    client.log(loss=torch.stack(losses).mean())


def overrides_hook(method: Method, *hooks: str) -> bool:
    """Return whether a method overrides any of these hooks."""
    functions = {hook: getattr(getattr(method, hook), "__func__", None) for hook in hooks}
    return any(function is not getattr(Method, hook) for hook, function in functions.items())


def are_replies_trained_models(method: Method) -> bool:
    """Return whether each client's reply is known to be its trained copy of the global model.

    This holds if the method keeps no personal models, and uses the default `broadcast` and at least
    one of the default `train` and `aggregate`.
    """
    has_both = overrides_hook(method, "train") and overrides_hook(method, "aggregate")
    return not (has_both or method.keeps_models or overrides_hook(method, "broadcast"))


class _RunningMean:
    """The running weighted mean of the replies for one `state_dict` entry of the global model.

    Attributes:
        is_constant: Whether the entry is not trained and every reply so far has left it unchanged.
    """

    def __init__(self, target: Tensor) -> None:
        is_integer = not (target.is_floating_point() or target.is_complex())
        self._target = target
        self._is_integer = is_integer
        dtype = torch.float32 if is_integer or target.itemsize < 4 else target.dtype
        self._total = torch.zeros_like(target, dtype=dtype)
        self._weight = 0.0
        # The mean of equal values may round differently, and a constant must keep its bits.
        self.is_constant: Flag = not target.requires_grad

    def add(self, value: Tensor, weight: float) -> None:
        """Add one client's value with its aggregation weight."""
        value = widen_to_float32(value)
        self._total.add_(value, alpha=weight)
        self._weight += weight
        if self.is_constant is not False:
            self.is_constant &= have_equal_elements(value, widen_to_float32(self._target))

    def write_to_model(self) -> None:
        """Copy the mean into the global model's tensor, rounded for an integer dtype."""
        mean = self._total.div_(self._weight)
        self._target.copy_(mean.round() if self._is_integer else mean)


@torch.no_grad()
def _average_into_global_model(server: Server, replies: Iterable[tuple[int, Any]]) -> int:
    """Set the global model to the weighted mean of the clients' `state_dict`s, as FedAvg does.

    `replies` holds (client id, `state_dict`) pairs. A reply may be partial or None, so each entry
    is averaged over the clients that sent it.

    Returns:
        The number of `state_dict` entries that were averaged.
    """
    entries = {} if server.model is None else server.model.state_dict(keep_vars=True)
    weights = get_aggregation_weights(server)
    means = dict[str, _RunningMean]()
    server.log(**{AVERAGED_REPLIES: 1})
    total_weight = float(weights[server.selected].sum())
    pairs = replies.items() if isinstance(replies, Mapping) else replies
    for client, reply in pairs:
        for name, value in _extract_reply_tensors(client, reply, entries).items():
            # Summing shared quantized weights in float32 would take four times their memory.
            if is_quantized(entries[name]) and value.data_ptr() == entries[name].data_ptr():
                continue
            if name not in means:
                means[name] = _RunningMean(entries[name])
            means[name].add(value, float(weights[client]) / total_weight)
    constant_flags = convert_to_python_bools(mean.is_constant for mean in means.values())
    for mean, is_constant in zip(means.values(), constant_flags, strict=True):
        if not is_constant:
            mean.write_to_model()
    return len(means)


def _extract_reply_tensors(
    client: Any, reply: Any, entries: Mapping[str, Any]
) -> dict[str, Tensor]:
    """Return a reply's dense tensors by name; raise MethodError unless they fit these `entries`."""

    def refuse(problem: str) -> NoReturn:
        raise MethodError(
            f"the reply of client {client} {problem}, and the default aggregate averages"
            " state_dicts of the global model; define aggregate for other replies"
        )

    if reply is None:
        return {}
    if not isinstance(reply, Mapping):
        refuse(f"is a {type(reply).__name__}")
    for name, value in reply.items():
        if name not in entries:
            refuse(f"has the key {name!r}, which the global model lacks")
        if getattr(value, "shape", None) != getattr(entries[name], "shape", None):
            refuse(f"has {name!r} in another shape than the global model")
    return {name: value for name, value in reply.items() if is_dense(value)}


@dataclass
class EvaluationContext:
    """The context that the default `Method.evaluate` needs in addition to the model and batches.

    Attributes:
        scorer: Computes the default scores.
        sizes: The number of examples in each batch.
        score: The result of the default evaluation, once it has run.
    """

    scorer: BatchScorer
    sizes: list[int]
    score: ClientScore | None = None


# The context of the `evaluate` call that is running.
CURRENT_EVALUATION = ContextVar[EvaluationContext]("evaluation")


class WidenedLoss(partial[Tensor]):
    """Wraps a loss so that low-precision inputs are upcast to float32; forwards its attributes."""

    def __call__(self, *arguments: Any, **options: Any) -> Tensor:
        """Return the loss."""
        loss = partial(self.func, **{name: widen_to_float32(one) for name, one in options.items()})
        return call_in_at_least_float32(loss, *arguments) if arguments else loss()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.func, name)
