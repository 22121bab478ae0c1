"""The habits of training scripts give the results of rules that are written by hand."""

import os
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW, lr_scheduler

import fedlocal
from fedlocal import synchronize
from strategies import d_pasgd, fednova
from tests.support.equal_weights import cocod_sgd, diloco, easgd, local_sgd, vrl_sgd
from tests.support.user_loop import (
    PERIOD,
    STEPS,
    Average,
    OuterNesterov,
    Script,
    VarianceReduced,
    assert_equal,
    build_network,
    compute_loss,
    draw_batch,
    flatten,
    launch,
    read_manual_block,
    run_by_hand,
)

pytestmark = pytest.mark.extended

VRL = vrl_sgd(period=PERIOD)


class Branches(nn.Module):
    """Only rank 1 uses `second`. One layer is frozen, one is tied, and one buffer counts."""

    def __init__(self):
        super().__init__()
        self.first, self.second = build_network(), build_network(seed=1)
        self.first[0].requires_grad_(False)
        self.second[2].weight = self.first[2].weight
        self.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
        self.register_buffer("seen", torch.zeros((), dtype=torch.float64))

    def forward(self, x):
        self.seen = self.seen + x.mean()
        return self.first(x) + (self.second(x) if x.mean() > 0.25 else 0)


def build_checkpointed():
    first, norm, *others = build_network(norm=True)
    return nn.Sequential(first, checkpoint_wrapper(norm), *others)


def build_momentum(model, **options):
    return SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=0.01, **options)


def build_groups(model):
    first, *others = model.parameters()
    return AdamW([{"params": [first], "lr": 0.03, "weight_decay": 0}, {"params": others}], 0.01)


def compile_ddp(model):
    return torch.compile(DistributedDataParallel(model), backend="eager")


def train_before(model):
    wrapper = DistributedDataParallel(model, gradient_as_bucket_view=True)
    for _ in range(2):
        compute_loss(wrapper, 0, 0).backward()
    return wrapper


CYCLE = partial(lr_scheduler.OneCycleLR, max_lr=0.3, total_steps=20)
HABITS = {
    "accumulation and clipping": (Script(micro_batches=3, max_norm=0.3), VRL),
    "rates and momentum of a scheduler": (
        Script(build_optimizer=build_momentum, build_scheduler=CYCLE),
        VRL,
    ),
    "skipped steps": (
        Script(
            build_scheduler=partial(CYCLE, cycle_momentum=False), skipped=((0, 2), (1, 4), (0, 4))
        ),
        VRL,
    ),
    "parameter groups": (Script(build_optimizer=build_groups), local_sgd(period=PERIOD)),
    "BatchNorm": (Script(partial(build_network, norm=True)), VRL),
    "unused, frozen and tied parameters": (
        Script(Branches),
        VRL,
        partial(DistributedDataParallel, find_unused_parameters=True),
    ),
    "activation checkpointing": (Script(build_checkpointed), VRL),
    "unused parameters without DDP": (Script(Branches), local_sgd(period=PERIOD), lambda m: m),
    "a static graph": (Script(), VRL, partial(DistributedDataParallel, static_graph=True)),
    "DDP that has run": (Script(), VRL, train_before),
    "torch.compile": (Script(), VRL, compile_ddp),
}


def run_habits():
    return {name: script.run(*arguments) for name, (script, *arguments) in HABITS.items()}


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_habits_equal_rules_written_by_hand(tmp_path):
    first, second = launch(2, tmp_path, run_habits)
    for name, (script, strategy, *_) in HABITS.items():
        expected = run_by_hand(script, VarianceReduced if strategy is VRL else Average)
        assert_equal(first[name], expected, msg=name)
        assert torch.equal(first[name], second[name]), name


def train_with_scaler(is_fused):
    """Rank 0 overflows in steps 3 and 4, the first of a round and the next one."""
    rank = dist.get_rank()
    model = DistributedDataParallel(build_network().float())
    optimizer = build_momentum(model, fused=is_fused)
    scaler = torch.amp.GradScaler("cpu")
    sync = synchronize(model, optimizer, VRL)
    for step in range(STEPS):
        optimizer.zero_grad()
        factor = torch.inf if (rank, step) in ((0, 3), (0, 4)) else 1
        scaler.scale(factor * compute_loss(model, rank, step)).backward()
        scaler.step(optimizer)
        scaler.update()
        sync.step()
    sync.finish()
    return flatten(model)


def train_with_both_scalers():
    return train_with_scaler(False), train_with_scaler(True)


def test_a_scaler_skips_steps_of_one_rank(tmp_path):
    (plain, fused), other = launch(2, tmp_path, train_with_both_scalers)
    script = Script(build_optimizer=build_momentum, skipped=((0, 3), (0, 4)))
    assert_equal(plain, run_by_hand(script, VarianceReduced), atol=1e-6)
    assert_equal(fused, plain, atol=1e-6)
    assert torch.equal(other[0], plain)


def minimize_quadratics():
    """The mean of (x - 1)^2 and (x + 1)^2 has its minimum at 0."""
    rank = dist.get_rank()
    model = nn.ParameterList([torch.ones(1, dtype=torch.float64)])
    optimizer = SGD(model.parameters(), 0.1)
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 + 1 / (1 + step))
    sync = synchronize(model, optimizer, vrl_sgd(period=4))
    for step in range(200):
        optimizer.zero_grad()
        (model[0] - (2 * rank - 1)).square().backward()
        # As with Accelerate, the scheduler of this rank stays one step behind.
        if (rank, step) != (0, 1):
            optimizer.step()
            scheduler.step()
        sync.step()
    sync.finish()
    return model[0].item()


def test_a_skipped_step_does_not_move_the_fixed_point(tmp_path):
    result, _ = launch(2, tmp_path, minimize_quadratics)
    assert abs(result) < 1e-6


def evaluate(strategy, ranks):
    script = Script(partial(build_network, norm=True))
    model, optimizer, _ = script.start(DistributedDataParallel)
    sync = synchronize(model, optimizer, strategy)
    script.train(sync, model, optimizer, None, range(2 * PERIOD + 1))
    seen = None
    if dist.get_rank() in ranks:
        with sync.global_model(), torch.no_grad():
            seen = flatten(model)
            compute_loss(model, 0, 0)
    script.train(sync, model, optimizer, None, range(2 * PERIOD + 1, STEPS))
    sync.finish()
    assert torch.equal(flatten(model), script.run(strategy))
    model, optimizer, _ = script.start(DistributedDataParallel)
    sync = synchronize(model, optimizer, strategy)
    script.train(sync, model, optimizer, None, range(2 * PERIOD))
    sync.finish()
    return seen is None or torch.equal(seen, flatten(model))


def evaluate_three_methods():
    alone = [evaluate(strategy, [0]) for strategy in (VRL, easgd(period=PERIOD))]
    return [*alone, evaluate(cocod_sgd(period=PERIOD), [0, 1])]


def test_an_evaluation_sees_the_last_round_and_changes_nothing(tmp_path):
    assert launch(2, tmp_path, evaluate_three_methods) == [[True] * 3] * 2


def train_bfloat16():
    model = nn.ParameterList([torch.ones(4, dtype=torch.bfloat16), torch.ones(1)])
    optimizer = SGD(model.parameters(), 1.0)
    sync = synchronize(model, optimizer, diloco(period=1, outer_lr=0.01, outer_momentum=0.5))
    for _ in range(100):
        for parameter in model:
            parameter.grad = torch.full_like(parameter, 2**-6)
        optimizer.step()
        sync.step()
    sync.finish()
    return model[0][0].item(), model[1].item()


def test_bfloat16_weights_keep_outer_steps_below_their_precision(tmp_path):
    (narrow, wide), _ = launch(2, tmp_path, train_bfloat16)
    assert wide == pytest.approx(1 - 2 * 2**-6, abs=2e-4)
    assert narrow == torch.tensor(wide).bfloat16().item()


def train_with_unusual_buffers():
    rank = dist.get_rank()
    model = build_network().float()
    model.register_buffer("order", torch.arange(6).roll(rank))
    model.register_buffer("tokens", torch.tensor(10**9))
    model.register_buffer("mask", torch.tensor([1.0, 0.0]))
    optimizer = SGD(model.parameters(), 0.1)
    sync = synchronize(model, optimizer, VRL)
    model.mask = model.mask.roll(rank)
    for step in range(STEPS):
        model.tokens += 10 + 2 * rank
        Script().train(sync, model, optimizer, None, [step])
    sync.finish()
    return model.order.tolist(), model.tokens.item(), model.mask.tolist()


def test_permutations_and_large_counters_are_synchronized(tmp_path):
    expected = [*range(6)], 10**9 + 11 * STEPS, [0.5, 0.5]
    assert launch(2, tmp_path, train_with_unusual_buffers) == [expected] * 2


def train_with_settings_that_must_not_matter():
    script = Script(build_optimizer=build_momentum)
    momenta = [script.run(fednova(period=PERIOD, mu=1, momentum=m)) for m in (0, 0.9)]
    precisions = []
    for is_enabled in False, True:
        model = build_network().float()
        optimizer = SGD(model.parameters(), 0.1)
        sync = synchronize(model, optimizer, d_pasgd(period=1))
        for step in range(3):
            Script().compute_gradients(model, optimizer, [dist.get_rank()], step)
            with torch.autocast("cpu", enabled=is_enabled):
                optimizer.step()
                sync.step()
        precisions.append(flatten(model))
    return momenta, precisions


def test_neither_the_strategys_momentum_nor_autocast_changes_a_round(tmp_path):
    (momenta, precisions), _ = launch(2, tmp_path, train_with_settings_that_must_not_matter)
    assert_equal(*momenta)
    assert torch.equal(*precisions)


def train_in_two_phases():
    """Begin at different weights, unfreeze a layer, and end with plain DDP."""
    rank = dist.get_rank()
    model = build_network(seed=rank)
    model[0].requires_grad_(False)
    optimizer = SGD(model.parameters(), 0.1)
    sync = synchronize(model, optimizer, VRL)
    start = flatten(model)
    Script().train(sync, model, optimizer, None, range(2))
    sync.finish()
    model = DistributedDataParallel(model.requires_grad_())
    for _ in range(2):
        sync = synchronize(model, optimizer, VRL)
        Script().train(sync, model, optimizer, None, range(4))
        sync.finish()
    Script().compute_gradients(model, optimizer, [rank], 0)
    optimizer.step()
    return start, flatten(model)


def test_training_starts_at_rank_zero_and_continues_after_finish(tmp_path):
    (_, end), (start, other_end) = launch(2, tmp_path, train_in_two_phases)
    assert torch.equal(start, flatten(build_network(seed=0)))
    assert torch.equal(end, other_end)


def set_torchrun_variables():
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
    os.environ.update(LOCAL_WORLD_SIZE="2", TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")


def train_with_accelerate():
    from accelerate import Accelerator

    set_torchrun_variables()
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = build_network()
    model, optimizer = accelerator.prepare(model, SGD(model.parameters(), 0.2))
    sync = synchronize(model, optimizer, VRL)
    for step in range(STEPS):
        for part in range(2):
            with accelerator.accumulate(model):
                accelerator.backward(compute_loss(model, dist.get_rank(), 100 * part + step))
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                sync.step()
    sync.finish()
    return flatten(model)


def test_accelerate(tmp_path):
    model, _ = launch(2, tmp_path, train_with_accelerate)
    assert_equal(model, run_by_hand(Script(micro_batches=2), VarianceReduced))


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = build_network()

        def configure_optimizers(self):
            return SGD(self.parameters(), 0.2)

        def training_step(self, batch):
            x, y = batch
            loss = nn.functional.cross_entropy(self.network(x), y)
            self.log("loss", loss, sync_dist=True)
            return loss

        def on_train_start(self):
            self.sync = synchronize(self.trainer.model, self.optimizers(), VRL)
            self.counted_step = self.global_step

        def on_train_batch_end(self, *_):
            if self.global_step > self.counted_step:
                self.counted_step = self.global_step
                self.sync.step()

        def on_train_end(self):
            self.sync.finish()

    set_torchrun_variables()
    module = Module()
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_epochs=1,
        gradient_clip_val=0.15,
        accumulate_grad_batches=2,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    numbers = (100 * part + step for step in range(STEPS) for part in range(2))
    trainer.fit(module, (draw_batch(dist.get_rank(), number) for number in numbers))
    return flatten(module)


def test_lightning(tmp_path):
    model, _ = launch(2, tmp_path, train_with_lightning)
    # Lightning averages the two batches, whereas the script adds them.
    script = Script(micro_batches=2, max_norm=0.3)
    assert_equal(model, run_by_hand(script, VarianceReduced), atol=1e-5)


class ScriptedLoss(nn.Module):
    """Ignore the Trainer's batches, and return the losses of the script's two batches per step."""

    def __init__(self):
        super().__init__()
        self.network = build_network()
        self.numbers = (100 * part + step for step in range(STEPS) for part in range(2))

    def forward(self, x):
        # The Trainer averages the two batches, whereas the script adds them.
        return {"loss": 2 * compute_loss(self.network, dist.get_rank(), next(self.numbers))}


def train_with_transformers():
    from transformers import Trainer, TrainingArguments

    set_torchrun_variables()
    model = ScriptedLoss()
    arguments = TrainingArguments(
        use_cpu=True,
        max_steps=STEPS,
        gradient_accumulation_steps=2,
        max_grad_norm=0,
        lr_scheduler_type="constant",
        save_strategy="no",
    )
    optimizers = AdamW(model.parameters(), 0.01), None
    trainer = Trainer(model, arguments, train_dataset=[{"x": 0}] * 512, optimizers=optimizers)
    names = {
        "fedlocal": fedlocal,
        "trainer": trainer,
        "diloco": lambda period: diloco(period=PERIOD),
    }
    exec(read_manual_block("TrainerCallback"), names)
    return flatten(model)


def test_the_callback_of_the_manual_for_the_trainer_of_transformers(tmp_path):
    script = Script(build_optimizer=lambda model: AdamW(model.parameters(), 0.01), micro_batches=2)
    for model in launch(2, tmp_path, train_with_transformers):
        assert_equal(model, run_by_hand(script, OuterNesterov))
