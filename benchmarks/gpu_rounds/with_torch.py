"""FedAvg by hand in PyTorch: a plain loop, and a tuned one with CUDA graphs on several streams.

Both keep all examples on the device, and save the time of shuffling them.
"""

from collections.abc import Callable, Iterator
from copy import deepcopy
from itertools import cycle, zip_longest

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.gpu_rounds.cases import LEARNING_RATE, AfterRound, Task

# The tuned loop tries these numbers of streams in turn.
LANE_COUNTS = 16, 10, 5
# The target that `cross_entropy` ignores.
IGNORED = -100

Loss = Callable[[nn.Module, Tensor, Tensor], Tensor]
# A client's weight in the mean, and the indices of its examples, [steps, batch].
Client = tuple[float, Tensor]


def compute_loss(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return F.cross_entropy(model(x).flatten(0, -2), y.flatten())


def train_plainly(task: Task, after_round: AfterRound) -> None:
    """Train one model with `torch.optim`, on one client after another."""
    model, batch = task.model.to(task.device), task.case.batch
    inputs, targets = (one.to(task.device).split(task.sizes) for one in (task.x, task.y))
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    server = deepcopy(model.state_dict())
    while True:
        mean = {name: torch.zeros_like(one, dtype=torch.float32) for name, one in server.items()}
        for x, y in zip(inputs, targets, strict=True):
            model.load_state_dict(server)
            for examples in zip(x.split(batch), y.split(batch), strict=True):
                optimizer.zero_grad()
                compute_loss(model, *examples).backward()
                optimizer.step()
            for name, value in model.state_dict().items():
                mean[name].add_(value, alpha=len(x) / len(task.x))
        server = mean
        model.load_state_dict(server)
        after_round("one client at a time", lambda: model)


def train_on_lanes(task: Task, after_round: AfterRound, compiles: bool, last: bool) -> None:
    """Train several clients at once; `last` stores images and filters with their channels last."""
    # A graph has one batch size, so a further example with an ignored target fills short batches.
    x = torch.cat([task.x, task.x[:1]]).to(task.device)
    y = torch.cat([task.y, torch.full_like(task.y[:1], IGNORED)]).to(task.device)
    model, loss = task.model.to(task.device), compute_loss
    if last:
        model, x = (one.to(memory_format=torch.channels_last) for one in (model, x))
    if compiles:
        loss = torch.compile(loss, dynamic=False, options={"deterministic": True})
    clients = _list_clients(task)
    counts = dict.fromkeys(min(count, len(clients)) for count in LANE_COUNTS)
    lanes = [Lane(model, loss, x, y, longest=clients[0][1]) for _ in range(max(counts))]
    for count in cycle(counts):
        _train_round(lanes[:count], clients, _list_state(model))
        after_round(f"{count} streams", lambda: model)


class Lane:
    """A copy of the model, with a stream, the graph of a step, and the sum of its clients' models.

    On a CPU, it takes its steps without a graph.
    """

    def __init__(self, model: nn.Module, loss: Loss, x: Tensor, y: Tensor, longest: Tensor) -> None:
        self._model, self._loss, self._x, self._y = deepcopy(model), loss, x, y
        for layer in self._model.modules():
            if isinstance(layer, nn.RNNBase):
                layer.flatten_parameters()
        self._state = _list_state(self._model)
        self.total = [torch.zeros_like(one) for one in self._state]
        self._batches, self._position = longest.clone(), longest.new_zeros(1)
        streams = torch.get_device_module(x.device)
        self.stream, self._replay = streams.Stream(), self._take_step
        self.stream.wait_stream(streams.current_stream())
        if x.is_cuda:
            # The first step compiles, and lets the libraries allocate their workspaces.
            with torch.cuda.stream(self.stream):
                self._take_step()
            graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph, stream=self.stream):
                self._take_step()
            self._replay = graph.replay

    def _take_step(self) -> None:
        batch, parameters = self._batches[self._position][0], list(self._model.parameters())
        loss = self._loss(self._model, self._x[batch], self._y[batch])
        gradients = torch.autograd.grad(loss, parameters)
        with torch.no_grad():
            torch._foreach_add_(parameters, gradients, alpha=-LEARNING_RATE)
            self._position += 1

    def iter_steps(self, clients: list[Client], server: list[Tensor]) -> Iterator[None]:
        """Queue the training of clients, and yield after each step so that lanes can take turns."""
        self._select_stream()
        torch._foreach_zero_(self.total)
        for weight, batches in clients:
            torch._foreach_copy_(self._state, server)
            self._batches[: len(batches)] = batches
            self._position.zero_()
            for _ in range(len(batches)):
                self._replay()
                yield
                self._select_stream()
            torch._foreach_add_(self.total, self._state, alpha=weight)

    def _select_stream(self) -> None:
        if self._x.is_cuda:
            torch.cuda.set_stream(self.stream)


def _train_round(lanes: list[Lane], clients: list[Client], server: list[Tensor]) -> None:
    """Replace the server's tensors by the mean of the clients' models."""
    shares = {lane: list[Client]() for lane in lanes}
    for client in clients:
        min(shares.values(), key=lambda share: sum(len(one) for _, one in share)).append(client)
    streams = torch.get_device_module(server[0].device)
    main = streams.current_stream()
    for lane in lanes:
        lane.stream.wait_stream(main)
    # The context restores the current stream.
    with streams.stream(main):
        for _ in zip_longest(*(lane.iter_steps(share, server) for lane, share in shares.items())):
            pass
    for lane in lanes:
        main.wait_stream(lane.stream)
    torch._foreach_zero_(server)
    for lane in lanes:
        torch._foreach_add_(server, lane.total)


def _list_clients(task: Task) -> list[Client]:
    """Return the clients, the largest first."""
    total, batch = len(task.x), task.case.batch
    clients = []
    for rows in sorted(torch.arange(total).split(task.sizes), key=len, reverse=True):
        padded = F.pad(rows, (0, -len(rows) % batch), value=total)
        clients.append((len(rows) / total, padded.view(-1, batch).to(task.device)))
    return clients


def _list_state(model: nn.Module) -> list[Tensor]:
    tensors = *model.parameters(), *model.buffers()
    return [one.detach() for one in tensors if one.is_floating_point()]
