"""Objects that a hook builds behave like those of a plain loop, also after a resume."""

import itertools
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.optim import SGD, lr_scheduler

import fedlocal
from fedlocal import Method
from fedlocal.flower.protocol.method_payloads import decode_payload, encode_payload
from fedlocal.methods.clients import ClientRunner
from tests.support.methods.plain_loop import run_plainly
from tests.support.methods.problem import assert_close, create_mlp, run

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("error::UserWarning")]
Pair = namedtuple("Pair", "first second")


class Wrapper(torch.optim.Optimizer):
    """Has momentum, slow weights, a counter and generators that its state_dict omits."""

    def __init__(self, parameters):
        self.inner = SGD(parameters, lr=0.1, momentum=0.9)
        super().__init__(self.inner.param_groups, {})
        self.fast = [p.data for p in self.param_groups[0]["params"]]
        self.count, self.slow = 0, defaultdict(lambda: 0)
        self.rngs = random.Random(0), np.random.default_rng(0), torch.Generator().manual_seed(0)

    def step(self):
        self.inner.step()
        self.count, self.closure = self.count + 1, lambda: None
        a, b, c = self.rngs
        rate = a.random() * b.random() * torch.rand(1, generator=c).item() / self.count
        for p, fast in zip(self.param_groups[0]["params"], self.fast, strict=True):
            self.slow[p] = fast.add_(rate * (self.slow[p] - fast)).clone()


class ById(SGD):
    """Has momentum by the ids of parameters, and replaces a defaultdict as GradScaler does."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.sums = defaultdict(lambda: 0)

    def step(self):
        self.sums = self.sums.copy()
        for p in self.param_groups[0]["params"]:
            self.sums[id(p)] += p.grad
            p.data -= 0.1 * self.sums[id(p)] + self.sums[len(self.sums)]


class Lazy(SGD):
    inner = None

    def step(self):
        self.inner = self.inner or torch.optim.Adam(self.param_groups[0]["params"])
        self.inner.step()


class Rebuilt(Lazy):
    def state_dict(self):
        return self.inner and self.inner.state_dict()

    def load_state_dict(self, state):
        if state:
            self.inner = torch.optim.Adam(self.param_groups[0]["params"])
            self.inner.load_state_dict(state)


class Cycling(SGD):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.inner = itertools.cycle([0.1, 0.2, 0.3])

    def step(self):
        self.param_groups[0]["lr"] = next(self.inner)
        super().step()


def keep_optimizer(kind):
    return lambda client: client.state.update(optimizer=kind(client.model.parameters()))


def schedule_wrapper(client):
    one = client.state["optimizer"] = Wrapper(client.model.parameters())
    stages = [lr_scheduler.LambdaLR(one, lambda t: 0.5), lr_scheduler.MultiStepLR(one, [1])]
    client.state["schedule"] = lr_scheduler.SequentialLR(one, stages, [2])


def count_in_closure(client):
    calls = 0

    def scale(layer, inputs, output):
        nonlocal calls
        calls += layer.training
        return output * (1 + calls / 10)

    client.state["handle"] = client.model.register_forward_hook(scale)


def share_with_hook(client):
    mask = client.state["decaying"] = torch.ones(3).double()
    client.model[3].bias.register_hook(lambda grad: grad * mask)


def read_state_in_hook(client):
    client.state["decaying"] = torch.ones(3).double()
    client.model.register_forward_hook(lambda layer, x, y: y * client.state["decaying"])


def share_memory(client):
    flat = torch.ones(3, 2).double()
    client.state.update(decaying=flat, scale=flat[:, 1])


def negate_gradient(parameter):
    parameter.grad.neg_()


SETUPS = {
    "frozen": lambda c: c.model[3 * (c.id % 2)].requires_grad_(False),
    "eval mode": lambda c: c.model[1].eval(),
    "attribute": lambda c: setattr(c.model[1], "momentum", c.id / 10),
    "replaced": lambda c: c.model.add_module("2", nn.LeakyReLU(c.id / 10)),
    "added": lambda c: c.model.extend([nn.PReLU().double(), nn.BatchNorm1d(3).double()]),
    "backward hook": lambda c: c.model[3].register_full_backward_hook(lambda m, g, _: (-g[0],)),
    "accumulation": lambda c: c.model[3].bias.register_post_accumulate_grad_hook(negate_gradient),
    "parametrized": lambda c: parametrizations.weight_norm(c.model[0]),
    "closure": count_in_closure,
    "shared tensor": share_with_hook,
    "shared state": read_state_in_hook,
    "view": share_memory,
    "wrapper": schedule_wrapper,
    "ids": keep_optimizer(ById),
    "configuration": lambda c: setattr(c.model, "options", {"some name": object()}),
    "rebuilt": keep_optimizer(Rebuilt),
}
UNSTORED = {"lazy": keep_optimizer(Lazy), "iterator": keep_optimizer(Cycling)}


@dataclass
class Built(Method):
    case: str = ""

    def setup_client(self, client):
        if client.id != 2:
            (SETUPS | UNSTORED)[self.case](client)

    def train(self, client, message):
        model, state = client.model, client.state
        message["0.weight"] = create_mlp()[0].weight
        model.load_state_dict(message, strict=False)
        optimizer = state.get("optimizer") or SGD(model.parameters(), self.lr)
        shift = state.setdefault("shift", nn.Parameter(torch.zeros(3).double()))
        for x, y in client.batches():
            optimizer.zero_grad()
            client.loss(model(x) * state.get("scale", 1) + shift, y).backward()
            optimizer.step()
        SGD([shift], self.lr).step()
        if "decaying" in state:
            state["decaying"].mul_(0.8)
        if "schedule" in state:
            state["schedule"].step()
        return {name: model.state_dict()[name] for name in message if name != "0.weight"}


class Kept(Built):
    keeps_models = True


@pytest.fixture
def move_clients(monkeypatch):
    """Return a function after which each round of a client is like one in a new Flower process."""

    def train(self, client, number, message, stored, position, original=ClientRunner.train):
        stored = stored and decode_payload(encode_payload(stored))[0]
        return original(ClientRunner(self._sim), client, number, message, stored, position)

    return lambda: monkeypatch.setattr(ClientRunner, "train", train)


# By default these run with a model for each client, and the others with a shared one.
KEPT = {
    "frozen",
    "eval mode",
    "attribute",
    "added",
    "backward hook",
    "shared tensor",
    "ids",
    "configuration",
    "rebuilt",
}


@pytest.mark.parametrize(
    ("case", "kind"),
    [
        pytest.param(case, kind, marks=[] if (case in KEPT) == (kind is Kept) else pytest.mark.slow)
        for case, kind in itertools.product(SETUPS, (Built, Kept))
    ],
)
def test_a_setup_holds_as_in_a_plain_loop(kind, case, tmp_path, move_clients):
    method, model = kind(period=2, case=case), create_mlp(nn.BatchNorm1d(8))
    # The last stage of the wrapper's schedule begins in round 4.
    rounds = 4 if case == "wrapper" else 3
    whole = run(method, model, rounds=rounds, batch_size=None).model.state_dict()
    # Adam divides by the gradient of the bias before BatchNorm, which is a rounding error.
    atol = 1e-9 if case == "rebuilt" else 1e-13
    assert_close(whole, run_plainly(method, model, rounds).state_dict(), atol)
    run(method, model, rounds=rounds - 2, batch_size=None, resume=tmp_path)
    move_clients()
    resumed = run(method, model, rounds=rounds, batch_size=None, resume=tmp_path)
    assert_close(resumed.model.state_dict(), whole, atol=0)


@pytest.mark.parametrize("case", UNSTORED)
def test_an_unstored_object_stays_alive_and_prevents_a_resume(case, tmp_path, move_clients):
    method, text = Built(period=2, case=case), r"state\['optimizer'\].inner cannot be stored"
    with pytest.warns(UserWarning, match=text) as caught:
        result = run(method, batch_size=None, resume=tmp_path)
    assert len(caught) == 1
    assert_close(result.model.state_dict(), run_plainly(method, create_mlp(), 3).state_dict())
    with pytest.raises(ValueError, match=text):
        run(method, batch_size=None, rounds=4, resume=tmp_path)
    move_clients()
    with pytest.warns(UserWarning, match=text), pytest.raises(ValueError, match=text):
        run(method)


def test_a_skipped_round_leaves_nothing_in_a_wrapper():
    class Failing(Built):
        def train(self, client, message):
            client.log(loss=torch.nan if (client.id, client.round) == (1, 2) else 0)
            reply = super().train(client, message)
            if client.id == 1:
                client.log(count=client.state["optimizer"].count)
            return reply

    result = run(Failing(period=2, case="wrapper"), guard=fedlocal.Guard("skip"))
    assert [row["count"] for row in result.history] == [2, None, 4]


def test_containers_keep_their_classes(tmp_path):
    values = [Counter("aab"), defaultdict(list, a=[1]), deque([1], 2), Pair(1, torch.Size([2]))]
    extra = [{1}, np.arange(2.0), np.float32(2), {(1, 0.5): torch.float16}]

    class Keeping(Method):
        def train(self, client, message):
            first = client.state.setdefault("weights", message)
            assert type(first) is OrderedDict and vars(first) == vars(client.model.state_dict())
            return values

        def aggregate(self, server, replies):
            if server.round == 1:
                server.state["a"] = server.state["b"] = dict(replies)[0] + extra

    run(Keeping(), rounds=1, resume=tmp_path)
    state = run(Keeping(), resume=tmp_path).server_state
    assert repr(state["a"]) == repr(values + extra) and state["a"] is state["b"]


def test_the_hooks_of_the_given_model_keep_their_closures():
    model, calls = create_mlp(), []
    model.register_forward_hook(lambda layer, x, y: calls.append(layer.training))
    run(Method(period=2), model)
    assert sum(calls) == 3 * 4 * 2


def test_a_pruned_layer_stays_pruned_for_its_client():
    class Pruning(Method):
        def setup_client(self, client):
            prune.l1_unstructured(client.model[0], "weight", client.id)

        def train(self, client, message):
            client.loss(client.model((batch := next(client.batches()))[0]), batch[1]).backward()
            client.state["zeros"] = int((client.model[0].weight_orig.grad == 0).sum())
            return message

    assert [state["zeros"] for state in run(Pruning()).client_states] == [0, 1, 2, 3]


def test_values_may_be_indexed_by_parameters(tmp_path):
    class Indexing(Method):
        def train(self, client, message):
            keys = client.model[0].bias, id(client.model[0].weight)
            client.state.update({key: client.state.get(key, 0) + 1 for key in keys})
            return message

    run(Indexing(), rounds=1, resume=tmp_path)
    assert [*run(Indexing(), resume=tmp_path).client_states[1].values()] == [3, 3]
