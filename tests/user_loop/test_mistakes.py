"""Mistakes are refused at the call, or raise on all ranks; none hangs."""

import warnings
from copy import deepcopy
from dataclasses import replace
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Adam, AdamW, RMSprop

import fedlocal
import strategies
from fedlocal import synchronize
from fedlocal.slots.sampling import PoissonSampling
from fedlocal.utils.checks import RankError
from strategies import cocod_sgd, local_sgd, vrl_sgd
from tests.support.user_loop import (
    Script,
    build_network,
    compute_loss,
    flatten,
    launch,
    single_rank,
)


@pytest.fixture
def rank():
    with single_rank():
        yield


def start(strategy=None, model=None, build_optimizer=SGD, **options):
    model = model or build_network()
    optimizer = build_optimizer(model.parameters(), 0.1)
    return synchronize(model, optimizer, strategy or vrl_sgd(period=2), **options), model, optimizer


def take_step(model, optimizer):
    optimizer.zero_grad()
    compute_loss(model, dist.get_rank(), 0).backward()
    optimizer.step()


def build_two_rates(parameters, lr):
    first, *others = parameters
    return SGD([{"params": [first], "lr": 2 * lr}, {"params": others}], lr)


def with_option(**options):
    return lambda parameters, lr: SGD(parameters, lr, **options)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"strategy": fedlocal.Method()}, "what a function of `strategies` returns"),
        ({"strategy": vrl_sgd}, "write strategies.vrl_sgd()"),
        ({"strategy": replace(local_sgd(), sampling=PoissonSampling())}, "selects clients"),
        ({"strategy": strategies.fedavg(epochs=1), "examples": 1}, "give the period in steps"),
        ({"strategy": strategies.adacomm(unit="seconds")}, "counts epochs or seconds"),
        ({"strategy": strategies.adacomm(loss="train_loss")}, "reads train_loss"),
        ({"strategy": strategies.streaming_diloco(delay=1)}, "use delay=0"),
        ({"strategy": strategies.fedavg(weights="examples")}, "number of examples as examples="),
        ({"examples": 0}, "examples must be"),
        ({"build_optimizer": Adam}, "needs SGD with one learning rate, but Adam does not take"),
        ({"build_optimizer": build_two_rates}, "has several learning rates"),
        ({"build_optimizer": with_option(momentum=0.9, dampening=0.1)}, "has dampening"),
        (
            {"strategy": vrl_sgd(buffers="keep"), "build_optimizer": with_option(momentum=0.9)},
            "does not work with momentum under buffers='keep'",
        ),
        (
            {
                "strategy": strategies.fedprox(),
                "examples": 1,
                "build_optimizer": with_option(maximize=True),
            },
            "maximize=True would reverse Proximal",
        ),
        ({"strategy": strategies.local_adam(), "build_optimizer": RMSprop}, "got RMSprop"),
        ({"build_optimizer": lambda p, lr: [SGD([one], lr) for one in p]}, "needs one optimizer"),
        ({"build_optimizer": lambda p, lr: SGD([*p][1:], lr)}, "does not hold 0.weight; freeze it"),
        (
            {"build_optimizer": lambda p, lr: SGD([*p, nn.Parameter(torch.ones(1))], lr)},
            "not in the model",
        ),
        ({"model": nn.SyncBatchNorm(2)}, "SyncBatchNorm communicates in every step"),
        ({"model": nn.LazyLinear(2)}, "lazy parameters"),
        ({"model": nn.Linear(2, 2).requires_grad_(False)}, "no parameter of the model requires"),
        ({"ranks_per_worker": 2}, "must divide the 1 ranks, got 2"),
        ({"ranks_per_worker": 0}, "ranks_per_worker must be a whole number >= 1"),
    ],
)
def test_the_call_refuses(rank, arguments, words):
    with pytest.raises(ValueError, match=words):
        start(**arguments)


def test_the_call_needs_a_process_group():
    with pytest.raises(ValueError, match="init_process_group first"):
        start()


def test_an_optimizer_is_synchronized_once(rank):
    _, model, optimizer = start()
    with pytest.raises(ValueError, match="synchronized already"):
        synchronize(model, optimizer, local_sgd())


def test_a_forgotten_step_raises_even_if_the_result_was_dropped(rank):
    model, optimizer = start()[1:]
    take_step(model, optimizer)
    with pytest.raises(RuntimeError, match=r"call sync.step\(\) once after each optimizer.step"):
        take_step(model, optimizer)


def test_weights_that_are_loaded_after_the_call_raise(rank):
    _, model, optimizer = start()
    model.load_state_dict(build_network(seed=1).state_dict())
    with pytest.raises(RuntimeError, match="load weights before synchronize"):
        take_step(model, optimizer)


def test_a_layer_that_is_unfrozen_later_raises(rank):
    model = build_network()
    model[0].requires_grad_(False)
    sync, _, optimizer = start(model=model)
    model.requires_grad_()
    with pytest.raises(ValueError, match=r"to unfreeze layers, call sync.finish\(\) first"):
        Script().train(sync, model, optimizer, None, range(2))


def test_rates_that_part_later_raise(rank):
    def build_groups(parameters, lr):
        return SGD([{"params": [one]} for one in parameters], lr)

    _, model, optimizer = start(build_optimizer=build_groups)
    optimizer.param_groups[1]["lr"] = 0.5
    with pytest.raises(ValueError, match="has several learning rates"):
        take_step(model, optimizer)


def test_an_adaptive_period_needs_the_loss(rank):
    sync, _, _ = start(strategies.adacomm())
    with pytest.raises(ValueError, match=r"call sync.step\(loss\)"):
        sync.step()


def test_no_training_within_global_model_or_after_finish(rank):
    sync, model, optimizer = start()
    with sync.global_model():
        for call in sync.step, sync.state_dict, optimizer.step:
            with pytest.raises(RuntimeError, match=r"within sync.global_model\(\)"):
                call()
    take_step(model, optimizer)
    sync.step()
    sync.finish()
    sync.finish()
    assert sync.round == 1
    with pytest.raises(RuntimeError, match=r"after sync.finish\(\)"):
        sync.step()


def test_a_state_of_other_settings_is_refused(rank):
    state = start()[0].state_dict()
    with pytest.raises(ValueError, match="seed is 1, but 0 in the saved state"):
        start(seed=1)[0].load_state_dict(state)
    with pytest.raises(ValueError, match="this state was written by a later version"):
        start()[0].load_state_dict(state | {"fedlocal_format": 99})
    with pytest.raises(ValueError, match=r"no result of sync.state_dict\(\)"):
        start()[0].load_state_dict(state["model"])


@pytest.mark.parametrize("closure", [None, lambda: None])
def test_a_step_of_a_subclass_is_corrected_once(rank, closure):
    class Subclass(SGD):
        def step(self, closure):
            return super().step(closure)

    models = []
    for kind in SGD, Subclass:
        sync, model, optimizer = start(strategies.fedprox(mu=1), None, kind, examples=1)
        for step in range(3):
            Script().compute_gradients(model, optimizer, [0], step)
            optimizer.step(closure)
            sync.step()
        models.append(flatten(model))
    assert torch.equal(*models)


def test_the_loop_keeps_its_own_gradients(rank):
    sync, model, optimizer = start(strategies.fedprox(mu=1), examples=1)
    Script().train(sync, model, optimizer, None, range(1))
    Script().compute_gradients(model, optimizer, [0], 0)
    before = deepcopy([p.grad for p in model.parameters()])
    optimizer.step()
    assert all(map(torch.equal, before, (p.grad for p in model.parameters()), strict=True))


def test_steps_counted_per_micro_batch_warn(rank):
    sync, model, optimizer = start()
    with pytest.warns(UserWarning, match="call it only after the last batch"):
        for _ in range(32):
            sync.step()
            take_step(model, optimizer)
            sync.step()


def test_the_start_says_what_applies(rank, capsys):
    start(vrl_sgd(lr=5.0, period=32))
    assert capsys.readouterr().err == (
        "fedlocal: 1 worker(s) of 1 rank(s); the first round has 32 local step(s). Your SGD sets"
        " their learning rate, momentum and weight decay, in place of the strategy's values. The"
        " strategy corrects the gradients, and resets the optimizer's state in every round.\n"
    )
    start(strategies.easgd())
    assert "its memory and traffic grow with their number" in capsys.readouterr().err
    with pytest.warns(UserWarning, match="defined with Adam or AdamW, but .* your SGD"):
        start(strategies.diloco())
    with pytest.warns(UserWarning, match="defined with SGD, but .* your AdamW"):
        start(strategies.fedprox(), build_optimizer=AdamW, examples=8)
    with warnings.catch_warnings(action="error"):
        start(local_sgd(), build_optimizer=AdamW)


def make_mistakes():
    rank = dist.get_rank()
    with pytest.raises(ValueError, match=r"on rank 1, the strategy's period is .*=3\), but"):
        start(local_sgd(period=2 + rank))
    with pytest.raises(ValueError, match="Adam does not take plain SGD steps"):
        start(build_optimizer=Adam if rank else SGD)
    with pytest.raises(ValueError, match="ranks_per_worker=2 needs DDP or FSDP2"):
        start(ranks_per_worker=2)
    hooked = DistributedDataParallel(build_network())
    hooked.register_comm_hook(None, fp16_compress_hook)
    with pytest.raises(ValueError, match="has a communication hook"):
        start(model=hooked)

    for strategy in vrl_sgd(period=4), cocod_sgd(period=4):
        sync, model, optimizer = start(strategy, DistributedDataParallel(build_network()))
        words = r"round 2, rank 0 is in sync.finish\(\) after 1 steps, but rank 1 is in sync.step"
        with pytest.raises(RuntimeError, match=words):
            Script().train(sync, model, optimizer, None, range(5 + 3 * rank))
            sync.finish()

    sync, model, optimizer = start(cocod_sgd(period=2))
    with pytest.raises(RuntimeError, match=r"all ranks must call sync.global_model\(\) together"):
        if rank == 0:
            sync.global_model().__enter__()
        Script().train(sync, model, optimizer, None, range(2))

    sync, model, optimizer = start()
    states = [deepcopy(sync.state_dict())]
    Script().train(sync, model, optimizer, None, range(1))
    states.append(sync.state_dict())
    with pytest.raises(ValueError, match="step 1 of round 1, but step 0 of round 1 on rank 0"):
        sync.load_state_dict(states[rank])
    dist.broadcast_object_list(states)
    with pytest.raises(ValueError, match="the rank is 1, but 0 in the saved state"):
        sync.load_state_dict(states[0])

    wrapper = DistributedDataParallel(build_network())
    sync, _, optimizer = start(model=wrapper.module)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        Script().train(sync, wrapper, optimizer, None, range(4))
    return [str(warning.message) for warning in caught]


@pytest.mark.extended
def test_a_mistake_of_one_rank_raises_on_all(tmp_path):
    (warning,), others = launch(2, tmp_path, make_mistakes)
    assert "pass the DDP wrapper to synchronize" in warning
    assert not others


def lose_a_rank():
    # The ranks have started by now, so a short timeout is safe.
    dist.barrier()
    dist.group.WORLD.set_timeout(timedelta(seconds=5))
    sync, model, optimizer = start()
    dist.group.WORLD.set_timeout(timedelta(seconds=120))
    if dist.get_rank():
        return ""
    with pytest.raises(RankError, match="within the timeout of init_process_group") as raised:
        Script().train(sync, model, optimizer, None, range(2))
    return str(raised.value.__cause__)


@pytest.mark.extended
def test_the_timeout_of_the_users_group_applies(tmp_path):
    cause, _ = launch(2, tmp_path, lose_a_rank)
    assert "Timed out waiting 5000ms" in cause


def assign_data(model, weights):
    for name, parameter in model.named_parameters():
        parameter.data = weights[name]


def load_one_tensor(model, weights):
    name, parameter = [*model.named_parameters()][-1]
    parameter.data.copy_(weights[name])


@pytest.mark.parametrize("steps", [1, 3, 4])
@pytest.mark.parametrize("load", [nn.Module.load_state_dict, assign_data, load_one_tensor])
def test_finish_refuses_to_replace_loaded_weights(rank, load, steps):
    sync, model, optimizer = start()
    earlier = deepcopy(model.state_dict())
    for _ in range(steps):
        take_step(model, optimizer)
        sync.step()
    trained = deepcopy(model.state_dict())
    load(model, earlier)
    loaded = flatten(model).clone()
    with pytest.raises(RuntimeError, match=r"call sync\.finish\(\) before you load weights"):
        sync.finish()
    assert torch.equal(flatten(model), loaded)
    # Weights that were only swapped in for an evaluation are no obstacle.
    model.load_state_dict(trained)
    with sync.global_model():
        pass
    sync.finish()


def test_finish_only_warns_if_the_script_changes_weights_after_every_step(rank):
    sync, model, optimizer = start()
    for _ in range(4):
        take_step(model, optimizer)
        sync.step()
        for parameter in model.parameters():
            parameter.data.mul_(0.9)
    with pytest.warns(UserWarning, match=r"clip weights before sync\.step"):
        sync.finish()
