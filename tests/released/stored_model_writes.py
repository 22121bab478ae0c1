"""Checkpoints of models that version 0.6 computed wrongly.

python -m tests.released.stored_model_writes 78d0e80 TREE

The command replaces `model_writes/` in that release's archive.
"""

import sys
from pathlib import Path

import torch
from torch import nn

from tests.support.released import replace_stored
from tests.support.usercode import writers
from tests.support.usercode.plain import seeded
from tests.support.usercode.writers import Writer


def _normalize(call):
    return lambda: Writer(lambda layer, h: call(layer.norm, h), norm=nn.BatchNorm1d(4))


MODELS = {
    "more_buffers": writers.make_zero_branch,
    "more_buffers_personal": writers.make_zero_branch,
    "more_buffers_late": writers.make_zero_branch,
    "first_buffer": writers.make_tracker,
    "first_buffer_ditto": writers.make_tracker,
    "parameter": lambda: writers.Constrained(writers.assign_max_norm),
    "attribute": lambda: Writer(lambda m, h: setattr(m, "calls", m.calls + 1), calls=0),
    "bfloat16": lambda: nn.Sequential(nn.Linear(4, 4), writers.Narrow()),
    "assigned": lambda: Writer(lambda m, h: setattr(m.count, "data", m.count + 1)),
    "unused": _normalize(lambda norm, h: (norm(h), h)[1]),
    "unused_loop": _normalize(lambda norm, h: (norm(h), h)[1]),
    "repeated": _normalize(lambda norm, h: norm(h) + norm(h)),
    "unaffected": _normalize(lambda norm, h: h + torch.no_grad()(norm)(h)),
}


def count_stored_rounds(name: str) -> int:
    return 1 if name.endswith("late") else 2


def train(name: str, folder: Path, rounds: int):
    """Run or resume one of the models."""
    import fedlocal
    from fedlocal.runtime import Vmapped
    from strategies import ditto, local_sgd

    is_eager = name.endswith(("loop", "parameter")) or "buffer" in name
    # The updates of round 1 arrive in round 2.
    late = {
        "clock": fedlocal.Clock("constant", 1.0),
        "deadline": fedlocal.Deadline(2.0, "next_round"),
    }
    return fedlocal.simulate(
        seeded(MODELS[name]),
        writers.make_clients(),
        (ditto if name.endswith("ditto") else local_sgd)(0.05, 3),
        rounds,
        None,
        buffers="personal" if name.endswith("personal") else "average",
        runtime="loop" if is_eager else Vmapped(program="recorded"),
        checkpoint=fedlocal.Checkpointing(every=1, keep=True, best="train_loss"),
        resume=folder / name,
        device="cpu",
        **(late if name.endswith("late") else {}),
    )


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[2])
    with replace_stored(f"{sys.argv[1]}/model_writes") as target:
        for model in MODELS:
            train(model, target, count_stored_rounds(model))
