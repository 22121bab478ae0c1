"""A user's component runs as it is written, or the run says what differs."""

import itertools
import random
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from types import SimpleNamespace
from typing import ClassVar

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Deadline, Distributed, Guard, Vmapped
from fedlocal.flower.user_app.strategy_checks import (
    can_send_state_dict,
    check_client_state_supported,
    check_supports_user_loop,
)
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots import Companion, Correction, Mixing
from fedlocal.slots.adapters import Adapters
from fedlocal.slots.compress import ErrorFeedback, Identity
from fedlocal.slots.correction import Chain, NoCorrection, Proximal
from fedlocal.slots.inner import SGD
from fedlocal.slots.inner.wrappers import Desynced
from fedlocal.slots.mixing import Median, Screening, WeightedMean
from fedlocal.slots.mixing.on_graph import PerClient
from fedlocal.slots.outer import OuterSGD
from fedlocal.utils.snapshot import Snapshot
from strategies import d_pasgd, dynamic_averaging, fedavg, local_only
from tests.support.equal_weights import local_sgd
from tests.support.problems import ragged
from tests.support.runs import largest_difference
from tests.support.runtime.stacked import alone, batched, simulation, stack

SIZES, H, ROUNDS, P = (8, 24, 16), 2, 3, 15
K = len(SIZES)
RECORDED = Vmapped(program="recorded")


def simulate(strategy, rounds=ROUNDS, sizes=SIZES, model=None, **options):
    torch.manual_seed(0)
    clients = [(torch.randn(n, 4), torch.randint(0, 3, (n,))) for n in sizes]
    model = model or nn.Linear(4, 3)
    return fedlocal.simulate(
        model, clients, strategy, rounds, 8, device="cpu", dtype="float64", **options
    )


class Counts:
    calls = 0

    def count(self):
        self.calls += 1
        return 1 / (1 + self.calls)


class InCorrect(Counts, Correction):
    def correct(self, grad, x, state, view):
        return grad * self.count()


class InEnd(Counts, Correction):
    def correct(self, grad, x, state, view):
        return grad / (1 + self.calls)

    def end(self, state, start, public_copy, step_sum, control):
        self.count()
        return state, ()


class OnServer(Counts, Correction):
    def correct(self, grad, x, state, view):
        return grad / (1 + self.calls)

    def combine(self, control, reports, received, info):
        self.count()
        return control


class ByValue(Counts, Correction):
    """Trials, whose gradients are constant vectors, do not show its state."""

    def correct(self, grad, x, state, view):
        return grad * self.count() if grad.std() > 0 else grad


class InOptimizer(Counts, SGD):
    def step(self, x, direction, state, lr):
        return super().step(x, direction * self.count(), state, lr)


class InUplink(Counts, Identity):
    def encode(self, v, state, noise):
        return super().encode(v * self.count(), state, noise)


class InMixing(Counts, WeightedMean):
    def transmitted_model(self, start, x):
        return start + self.count() * (x - start)


class InCompanion(Counts, Companion):
    def shared_gradient(self, grad, x, state, view):
        return grad * self.count()


STATEFUL = [
    ("correction", InCorrect, K * H),
    ("correction", InEnd, K),
    ("correction", OnServer, 1),
    ("correction", ByValue, K * H),
    ("inner", partial(InOptimizer, 0.1, "reset"), K * H),
    ("uplink", InUplink, K),
    ("mixing", InMixing, K),
    ("companion", InCompanion, K * H),
]


@pytest.mark.extended
@pytest.mark.parametrize(("slot", "make", "calls"), STATEFUL)
def test_state_on_self_gives_one_method_in_every_runtime(slot, make, calls):
    models = []
    for options in ({"runtime": "loop"}, {"runtime": RECORDED}, {"on_round": lambda row: None}):
        part = make()
        words = f"{slot}={type(part).__name__} changes self.calls.*one at a time.*checkpoints"
        with pytest.warns(UserWarning, match=words) as caught:
            result = simulate(replace(local_sgd(0.1, H), **{slot: part}), **options)
        assert len(caught) == 1 and part.calls == calls * ROUNDS
        assert result.executor.startswith("one client after another")
        models.append(result.params)
    for other in models[1:]:
        torch.testing.assert_close(other, models[0], rtol=0, atol=1e-14)


def test_state_on_self_does_not_depend_on_the_length_of_a_run(monkeypatch):
    monkeypatch.setattr("fedlocal.runtime.execution_plan.MIN_TRACED_STEPS", 4 * H)
    with pytest.warns(UserWarning, match="InCorrect"):
        short, long = (
            simulate(replace(fedavg(0.1, H), correction=InCorrect()), rounds) for rounds in (3, 4)
        )
    assert short.history[2]["train_loss"] == long.history[2]["train_loss"]


def test_state_on_self_is_found_inside_of_wrappers():
    chain, link = Chain(Proximal(0.1), InCorrect()), ErrorFeedback(InUplink())
    with pytest.warns(UserWarning, match="changes self.calls") as caught:
        simulate(replace(local_sgd(0.1, H), correction=chain, uplink=link))
    named = {str(warning.message).split()[0] for warning in caught}
    assert named == {"correction=InCorrect", "uplink=InUplink"}


def test_state_on_self_in_a_cohort_that_is_streamed(monkeypatch):
    monkeypatch.setattr(
        "fedlocal.rounds.cohorts.streaming.is_too_large_to_stack", lambda *sizes: True
    )
    part = InCorrect()
    with pytest.warns(UserWarning, match="InCorrect"):
        simulate(replace(fedavg(0.1, H), correction=part), runtime=RECORDED)
    assert part.calls == K * H * ROUNDS


@pytest.mark.extended
def test_state_of_the_server_alone_warns_and_keeps_the_trace():
    class Decaying(Counts, OuterSGD):
        def step(self, pseudo_grad, state, info):
            return super().step(pseudo_grad * self.count(), state, info)

    with pytest.warns(UserWarning, match="outer=Decaying changes self.calls.*checkpoints do not"):
        result = simulate(replace(fedavg(0.1, H), outer=Decaying()), runtime=RECORDED)
    assert "local steps recorded" in result.executor


def test_a_resumed_run_warns_that_state_on_self_is_not_stored(tmp_path):
    def stop(row):
        if row["round"] == 2:
            raise OSError("stopped")

    def train(**options):
        with pytest.warns(UserWarning, match="checkpoints do not store it"):
            method = replace(fedavg(0.1, H), correction=InCorrect())
            every = fedlocal.Checkpointing(every=1)
            simulate(method, resume=tmp_path, checkpoint=every, **options)
        return method.correction.calls

    with pytest.raises(OSError, match="stopped"):
        train(on_round=stop)
    assert 0 < train() < K * H * ROUNDS


def test_caches_and_attributes_from_init_are_no_state():
    class Prepared(Correction):
        def __init__(self):
            self.teacher = nn.Linear(P, P).double().requires_grad_(False)

        @cached_property
        def factor(self):
            return torch.tensor(0.5)

        def init(self, x):
            self.mask = torch.ones_like(x)
            return ()

        def correct(self, grad, x, state, view):
            return self.factor * self.mask * self.teacher.eval()(grad)

    result = simulate(replace(fedavg(0.1, H), correction=Prepared()), runtime=RECORDED)
    assert result.executor == "vectorised: 3 clients at once; local steps recorded"


@pytest.mark.parametrize(
    ("value", "change", "read"),
    [
        ([1], lambda v: v.append(2), list),
        ({"a": [1]}, lambda v: v["a"].clear(), repr),
        ({1}, lambda v: v.add(2), set),
        (torch.zeros(2), lambda v: v.data.add_(1), torch.Tensor.tolist),
        (np.zeros(2), lambda v: v.fill(1), list),
        (nn.BatchNorm1d(1), lambda v: v(torch.ones(2, 1)), lambda v: v.running_mean.item()),
        (SimpleNamespace(), lambda v: setattr(v, "new", 1), repr),
        (np.random.default_rng(0), lambda v: v.random(), lambda v: v.bit_generator.state),
        (np.random.RandomState(0), lambda v: v.rand(), lambda v: v.get_state()[2]),
        (random.Random(0), lambda v: v.random(), random.Random.getstate),
        (torch.Generator(), lambda v: torch.rand(1, generator=v), lambda v: v.get_state().tolist()),
        (itertools.count(), next, type),
    ],
)
def test_a_snapshot_finds_and_undoes_a_change(value, change, read):
    before, snapshot = read(value), Snapshot(SimpleNamespace(held=value), largest=10)
    assert snapshot.find_change() == ""
    change(value)
    assert snapshot.find_change().startswith("self.held")
    snapshot.restore()
    assert read(value) == before


def test_a_snapshot_finds_a_change_of_a_tensor_that_it_does_not_copy():
    owner = SimpleNamespace(mean=torch.zeros(3))
    snapshot = Snapshot(owner, largest=2)
    owner.mean.add_(1)
    assert snapshot.find_change() == "self.mean"


def test_a_tensor_on_self_holds_the_sum_of_the_real_steps_alone():
    class Sums(Correction):
        def __init__(self):
            self.total = torch.zeros(P, dtype=torch.float64)

        def correct(self, grad, x, state, view):
            self.total += grad
            return grad

    part, model = Sums(), nn.Linear(4, 3).apply(filled(0.0))
    with pytest.warns(UserWarning, match="changes self.total"):
        method = replace(local_sgd(0.1, H, weights="uniform"), correction=part)
        result = simulate(method, model=model, runtime=RECORDED, on_round=lambda row: None)
    torch.testing.assert_close(result.params, -0.1 * part.total / K, rtol=0, atol=1e-14)


def test_state_in_a_field_or_in_the_class_is_found():
    @dataclass(frozen=True)
    class InField(Correction):
        seen: list = field(default_factory=list)

        def correct(self, grad, x, state, view):
            self.seen.append(grad)
            return grad

    class InClass(Correction):
        seen: ClassVar[list] = []
        correct = InField.correct

    for part in (InField(), InClass()):
        with pytest.warns(UserWarning, match="changes self.seen"):
            simulate(replace(fedavg(0.1, H), correction=part))
        assert len(part.seen) == K * H * ROUNDS


class Scaled(Correction):
    """Not a dataclass of its own, so `scale` is no field."""

    def __init__(self, scale):
        self.scale = scale

    def correct(self, grad, x, state, view):
        return grad * self.scale


def stacked_and_alone(make):
    def sims():
        return [simulation(replace(local_sgd(0.1, H), correction=make(n)), seed=n) for n in (1, 2)]

    outcomes, _ = stack([batched(sim) for sim in sims()])
    return max(map(largest_difference, outcomes, alone(sims()), strict=True))


@pytest.mark.extended
@pytest.mark.parametrize("kind", [InCorrect, OnServer])
def test_stacked_runs_keep_their_own_state_on_self(kind):
    with pytest.warns(UserWarning, match="changes self.calls"):
        assert stacked_and_alone(lambda n: kind()) < 1e-12


@pytest.mark.extended
def test_stacked_runs_keep_their_own_attributes_and_networks():
    @dataclass(frozen=True)
    class Taught(Correction):
        teacher: nn.Module

        def correct(self, grad, x, state, view):
            return grad * self.teacher.bias.detach()

    assert stacked_and_alone(lambda n: Scaled(n / 2)) < 1e-12
    assert stacked_and_alone(lambda n: Taught(nn.Linear(1, 1).apply(filled(n / 2)))) < 1e-12


def filled(value):
    return lambda layer: [nn.init.constant_(tensor, value) for tensor in layer.parameters()]


@dataclass(frozen=True)
class Exchanges(Correction):
    """Reports 5 numbers, and is sent 7."""

    requires = frozenset()

    def control(self, x):
        return x.new_zeros(7)

    def end(self, state, start, public_copy, step_sum, control):
        return state, public_copy[:5]


class ExchangesOwn(Exchanges):
    def control(self, x):
        return PerClient(x.new_zeros(7))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "kind"),
    [
        (local_only(0.1, H), Exchanges),
        (local_only(0.1, H), ExchangesOwn),
        (d_pasgd(0.1, H), Exchanges),
        (dynamic_averaging(0.1, H), Exchanges),
    ],
)
def test_reports_and_broadcasts_are_counted_where_models_pass_no_server(method, kind):
    plain, ledger = simulate(method).ledger, simulate(replace(method, correction=kind())).ledger
    assert ledger.uplink_bytes - plain.uplink_bytes == K * ROUNDS * (5 * 8 + OVERHEAD)
    assert ledger.downlink_bytes - plain.downlink_bytes == K * ROUNDS * (7 * 8 + OVERHEAD)


@pytest.mark.extended
def test_local_only_counts_a_gradient_exchange_and_nothing_without_it():
    class Gathers(Correction):
        requires, needs_gradient_exchange = frozenset(), True

        def combine_gradients(self, control, gradients, weights):
            return control

    plain = simulate(local_only(0.1, H)).ledger
    ledger = simulate(replace(local_only(0.1, H), correction=Gathers())).ledger
    assert plain.uplink_bytes == plain.downlink_bytes == 0
    assert ledger.uplink_bytes == ledger.downlink_bytes == K * ROUNDS * (P * 8 + OVERHEAD)


class Mean(Mixing):
    def mix(self, state, anchor, received, clients, info):
        return (info.weights @ received)[None], state


class ByExamples(Mean):
    def weigh(self, counts, steps):
        return counts / counts.sum()


class Screened(Screening):
    def rule(self, state, changes, info):
        return info.weights @ changes, state


@pytest.mark.extended
def test_a_rule_that_loses_the_example_weights_is_told_the_remedy():
    words = r"mixing=Mean weights all clients equally.*def weigh\(self, counts, steps\)"
    with pytest.warns(UserWarning, match=words):
        simulate(fedavg(0.1, H), mixing=Mean())
    with pytest.warns(UserWarning, match=words):
        simulate(replace(fedavg(0.1, H), mixing=Mean()))
    with pytest.warns(UserWarning, match=words):
        simulate(replace(fedavg(0.1, H), inner=local_sgd(0.2, H).inner, mixing=Mean()))
    with pytest.warns(UserWarning, match=r"mixing=Screened.*weights='examples'"):
        simulate(fedavg(0.1, H), mixing=Screened())
    for rule in (ByExamples(), Screened(weights="examples")):
        kept = simulate(fedavg(0.1, H), mixing=rule).params
        torch.testing.assert_close(kept, simulate(fedavg(0.1, H)).params, rtol=0, atol=1e-14)


@pytest.mark.extended
def test_no_warning_where_no_weights_are_lost(recwarn):
    simulate(fedavg(0.1, H), sizes=(8, 8), mixing=Mean())
    simulate(fedavg(0.1, H, weights="uniform"), mixing=Mean())
    simulate(replace(local_sgd(0.1, H), mixing=Mean()))
    simulate(fedavg(0.1, H), mixing=Median())
    assert not recwarn


def sized(kind, *hooks):
    """Return a subclass whose hooks note the lengths of their first arguments, and the notes."""
    lengths = set()

    def noting(name):
        def hook(self, x, *others):
            lengths.add((name, len(x)))
            return getattr(kind, name)(self, x, *others)

        return hook

    return type("Sized", (kind,), {name: noting(name) for name in hooks}), lengths


@pytest.mark.parametrize(
    "options", [{}, {"guard": Guard("clip")}, {"deadline": Deadline(100.0, late="next_round")}]
)
def test_hooks_are_given_the_real_vector(options):
    correction, of_correction = sized(NoCorrection, "init", "control")
    mixing, of_mixing = sized(WeightedMean, "init", "anchor", "memory")
    model = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3, affine=False))
    method = replace(local_sgd(0.1, H), correction=correction(), mixing=mixing())
    simulate(method, 1, model=model, **options)
    assert of_correction == {("init", P), ("control", P)}
    assert of_mixing == {("init", P), ("anchor", P), ("memory", P)}


def test_a_wrapped_optimizer_is_given_the_real_vector():
    kind, lengths = sized(type(local_sgd(momentum=0.9).inner), "init")
    inner = kind(0.1, "keep", momentum=0.9)
    simulate(replace(local_sgd(0.1, H), inner=Desynced(inner, (2,))), 1)
    assert lengths == {("init", P)}
    with pytest.raises(ValueError, match="every needs 1 numbers"):
        simulate(replace(local_sgd(0.1, H), inner=Desynced(inner, (2, 2))), 1)


def test_a_flower_app_checks_a_correction_with_the_real_vector():
    kind, lengths = sized(ExchangesOwn, "control")
    method = replace(local_sgd(0.1, H), correction=kind())
    check_supports_user_loop(method)
    with pytest.raises(ValueError, match="its own control variate"):
        check_client_state_supported(method, torch.zeros(P))
    assert lengths == {("control", P)}


def defining(base, *names):
    return type("Mine", (base,), {name: lambda self, first, *others: first for name in names})


@pytest.mark.extended
@pytest.mark.parametrize(
    ("slot", "part", "words"),
    [
        ("correction", defining(Correction, "fix_gradient")(), "fix_gradient is never called"),
        ("correction", defining(Correction, "correct_gradient")(), "nearest hooks are correct, "),
        ("correction", Chain(Proximal(0.1), defining(Correction)()), "its hooks are begin, bind"),
        ("correction", defining(Correction, "correct", "combin")(), "did you mean combine?"),
        ("companion", defining(Companion, "local_step")(), "nearest hooks are step, "),
        ("inner", defining(SGD, "steps")(0.1, "reset"), "plain SGD; .* hooks are step, "),
        ("outer", defining(OuterSGD, "stepp")(), "nearest hooks are step, "),
        ("mixing", defining(WeightedMean, "mix_models")(), "nearest hooks are mix, "),
        ("uplink", defining(Identity, "encoded")(), "nearest hooks are encode, "),
        ("period", defining(type(fedavg().period), "step")(H), "nearest hooks are steps, "),
        ("sampling", defining(type(fedavg().sampling), "chose")(), "nearest hooks are choose, "),
    ],
)
def test_a_misnamed_hook_is_named_with_the_nearest_hooks(slot, part, words):
    with pytest.warns(UserWarning, match=f"{slot}=Mine .*{words}"):
        simulate(replace(local_sgd(0.1, H), **{slot: part}), 1)


def test_adapters_without_a_hook_warn():
    method = replace(local_sgd(0.1, H), adapters=defining(Adapters, "start")())
    with pytest.warns(UserWarning, match="nearest hooks are starts, "):
        ragged.simulation(method, Vmapped())


def test_helpers_and_presets_raise_no_warning(recwarn):
    class Helped(Correction):
        def correct(self, grad, x, state, view):
            return self.end_point(grad)

        def end_point(self, grad):
            return grad

    @dataclass(frozen=True)
    class Heavy(SGD):
        momentum: float = 0.9

    simulate(replace(local_sgd(0.1, H), correction=Helped(), inner=Heavy(0.1, "reset")), 1)
    assert not recwarn


def test_a_chain_keeps_a_subclass_of_no_correction():
    part = defining(NoCorrection, "correct")()
    assert Chain(part, NoCorrection()).parts == (part,)


def test_the_server_uses_the_decode_of_a_subclass():
    class Halved(Identity):
        def decode(self, message, noise, size):
            return message.values / 2

    method = replace(local_sgd(0.1, H), uplink=Halved())
    expected = simulate(replace(local_sgd(0.1, H), outer=OuterSGD(0.5))).params
    torch.testing.assert_close(simulate(method).params, expected, rtol=0, atol=1e-14)
    assert not can_send_state_dict(method, expected) and can_send_state_dict(local_sgd(), expected)


def test_with_state_on_self_each_process_trains_all_clients(monkeypatch):
    for name in ("__post_init__", "connect"):
        monkeypatch.setattr(Distributed, name, lambda self: None)
    part = InCorrect()
    with pytest.warns(UserWarning, match="InCorrect"):
        result = simulate(replace(fedavg(0.1, H), correction=part), runtime=Distributed())
    assert part.calls == K * H * ROUNDS and result.executor.startswith("one client after another")
