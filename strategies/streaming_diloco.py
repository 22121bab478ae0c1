"""Streaming DiLoCo: synchronize one model fragment at a time while the clients keep training.

The model is split into P fragments. Each fragment is synchronized every H steps, at staggered
times, so a message is 1/P of the model. The synchronized fragment may arrive some steps later, and
is then merged with the values that the client has reached by that time.

    Douillard et al. Streaming DiLoCo with overlapping communication: Towards a Distributed Free
    Lunch. 2025. https://arxiv.org/abs/2501.18512

Paper symbol -> name here: H -> period, P -> fragments, tau -> delay, alpha -> mix.

A round synchronizes one fragment and has H / P steps, of which the last `delay` steps come after
the upload. The global model is evaluated. For the paper's four-bit messages, set `uplink=fp4`.

Differences from the paper: the paper's fragments consist of whole layers. Here all fragments have
the same size, and a fragment may end inside a tensor. `stripes` assigns slices of the model to the
fragments cyclically, like the paper's strided pattern.
"""

from dataclasses import replace

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.compress.masked import Fragments
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.partial import PartialMean, restrict_to_mask
from fedlocal.slots.period.base import Divided
from fedlocal.slots.strategy import Strategy

from .diloco import diloco


def streaming_diloco(
    lr: float | Rate = 1e-3,
    period: int = 100,
    fragments: int = 2,
    delay: int = 1,
    mix: float = 0.5,
    stripes: int = 1,
    outer_lr: float | Rate = 0.7,
    outer_momentum: float = 0.9,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
    uplink: Compressor = Identity(),
    downlink: Compressor = Identity(),
) -> Strategy:
    """Build Streaming DiLoCo: DiLoCo that synchronizes one fragment of the model per round.

    With `fragments=1`, `delay=0` and `mix=0`, the method is `diloco`.

    Args:
        lr: Learning rate of the clients' AdamW, or a schedule of it.
        period: Number of local steps between two synchronizations of the same fragment. A round has
            `period` / `fragments` steps.
        fragments: Number of equally large fragments that the model is split into.
        delay: Number of local steps that a client takes between sending a fragment and receiving
            the synchronized fragment. It must be at most `period` / `fragments`, and below
            `period`.
        mix: Weight of the client's own values when the synchronized fragment is merged. 0 replaces
            the client's values.
        stripes: Number of slices of the model in each fragment. The slices are assigned to the
            fragments cyclically; 1 gives contiguous fragments.
        outer_lr: Learning rate of the server's (outer) optimizer, or a schedule of it, which counts
            a round as one step.
        outer_momentum: Nesterov momentum of the server's (outer) optimizer.
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moments, each in [0, 1).
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Must be 0. The clients' momentum is the first of `betas`, and the server's
            momentum is `outer_momentum`.
        nesterov: Must be False: the clients use AdamW.
        decayed: Parameters that weight decay applies to: `"all"`, or `"matrices"`, which excludes
            biases and normalization gains.
        uplink: Compressor of the clients' updates, applied to the round's fragment.
        downlink: Compressor of the server's broadcast, applied to the round's fragment.

    Raises:
        ValueError: `delay` is so long that a fragment would not return before the next fragment is
            sent.
    """
    reason = (
        "AdamW's momentum is the first of betas, the server's is outer_momentum. Set one of these"
    )
    reject_unsupported_options("streaming_diloco", reason, momentum=momentum, nesterov=nesterov)
    base = diloco(lr, 1, outer_lr, outer_momentum, weight_decay, betas, decayed=decayed)
    mixing = PartialMean(weights, mask=Fragments(fragments, stripes), kept=mix, delay=delay)
    rounds = Divided(period, fragments)
    if delay > (max_delay := min(rounds.steps_in(1), period - 1)):
        raise ValueError(
            f"delay must be at most {max_delay} with {fragments} fragments and the period {period},"
            f" got {delay}; lower it, or take a longer period (H)"
        )
    return restrict_to_mask(replace(base, period=rounds, uplink=uplink, downlink=downlink), mixing)
