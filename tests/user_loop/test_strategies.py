"""Each strategy equals `simulate` in a user's loop and resumes to the bit, or it is refused."""

import inspect
import io
import pkgutil
import re
from contextlib import suppress
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

import fedlocal
import strategies
from fedlocal.slots import Timing
from fedlocal.slots.compress import QSGD, ErrorFeedback, TopK
from fedlocal.slots.inner import Adam, AdamW
from fedlocal.user_loop import model as slices
from fedlocal.user_loop.requirements import find_whole_model_component
from fedlocal.vectors.trees import is_absent
from tests.support.paths import ROOT
from tests.support.user_loop import build_network, draw_batch, flatten, launch, single_rank

ROUNDS = 4
SETTINGS = {"period": 4, "initial_period": 4, "switch_round": 2, "block": 1, "delay": 0}
# A word of each refusal.
REFUSED = {
    "synchronous rounds": "ad_psgd async_diloco async_local_sgd dynamic_averaging fedasync fedbuff"
    " halos",
    "personalized": "apfl ditto fedala fine_tuned local_only per_fedavg pfedme",
    "second point": "fedasam fedlesam fedsam fedspeed mofedsam",
    "over all examples": "afl fedlin ifca marina mime qffl",
    "adapters": "ffa_lora flex_lora flora",
    "is part of this method": "des_loc muloco",
    "epochs or seconds": "anytime_minibatch decoupled_diloco",
    "earlier steps": "fedsmoo scaffnew",
    "send gradients": "adamw",
    "features": "fedproto",
    "ends after 1": "one_shot",
}
REASONS = {name: reason for reason, names in REFUSED.items() for name in names.split()}
NAMES = [one.name for one in pkgutil.iter_modules(strategies.__path__) if one.name[0] != "_"]
SPARSE = ErrorFeedback(TopK(0.3))
CASES = [(name, {}) for name in NAMES if name not in REASONS] + [
    ("vrl_sgd", {"uplink": SPARSE, "downlink": SPARSE}),
    ("vrl_sgd", {"uplink": QSGD(2), "drift_rate": 0.5}),
    ("vrl_sgd", {"momentum": 0.9, "nesterov": True, "drift_rate": 0.5, "weights": "examples"}),
    ("vrl_sgd", {"momentum": 0.9, "buffers": "average", "warmup": True}),
    ("scaffold", {"momentum": 0.9, "weight_decay": 0.1, "weights": "examples"}),
    ("fednova", {"mu": 1.0, "momentum": 0.9, "nesterov": True}),
    ("feddyn", {"weight_decay": 0.1}),
    ("local_sgd", {"momentum": 0.9}),
    ("squarm_sgd", {"timing": Timing.OVERLAPPED}),
    ("choco_sgd", {"timing": Timing.OVERLAPPED}),
]
DATA = [draw_batch(0, 0), tuple(part[:6] for part in draw_batch(1, 0))]


def build_strategy(name, options):
    if "timing" in options:
        return replace(build_strategy(name, {}), **options)
    build = getattr(strategies, name)
    shorter = {key: SETTINGS[key] for key in inspect.signature(build).parameters if key in SETTINGS}
    try:
        return build(**shorter, **options)
    except ValueError:
        # Some methods synchronize after every step by definition.
        return build(**options)


def build_model(strategy, seed=0):
    """Include BatchNorm if `simulate` can average its statistics."""
    x = torch.zeros(1)
    shares_model = is_absent(strategy.mixing.memory(x)) and len(strategy.mixing.anchor(x, 2)) == 1
    return build_network(norm=shares_model, seed=seed)


def build_optimizer(model, inner):
    kind = {Adam: torch.optim.Adam, AdamW: torch.optim.AdamW}.get(type(inner), torch.optim.SGD)
    keys = ["momentum", "nesterov"] if kind is torch.optim.SGD else ["betas", "eps"]
    options = {key: getattr(inner, key) for key in ["weight_decay", *keys] if hasattr(inner, key)}
    return kind(model.parameters(), float(inner.rates(0, 0, 1)[0]), **options)


def train(strategy, saved=None):
    """Return the final model, and a file with the state after the first step of round 3."""
    model = build_model(strategy, seed=0 if saved is None else 1)
    optimizer = build_optimizer(model, strategy.inner)
    x, y = DATA[dist.get_rank()]
    sync = fedlocal.synchronize(model, optimizer, strategy, examples=len(y))
    if saved is not None:
        sync.load_state_dict(torch.load(io.BytesIO(saved), weights_only=True))
    file = io.BytesIO()
    while sync.round < ROUNDS:
        has_two_rounds = sync.round == 2
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        sync.step(loss)
        if has_two_rounds and not file.tell():
            torch.save(sync.state_dict(), file)
    sync.finish()
    return flatten(model), file.getvalue()


def train_in_all_ways(cases):
    results = []
    for case in cases:
        strategy = build_strategy(*case)
        whole, saved = train(strategy)
        resumed, _ = train(strategy, saved)
        with patch.object(slices, "MIN_BUCKET_SIZE", 30):
            is_elementwise = find_whole_model_component(strategy) is None
            in_buckets = train(strategy, None)[0] if is_elementwise else whole
        results.append((whole, resumed, in_buckets))
    return results


# The default part has all options, and a strategy for each kind of exchange and server step.
KINDS = "diloco double_compression scaffold slowmo easgd cocod_sgd adacomm sgp power_sgd".split()
USUAL = [(name, options) for name, options in CASES if options or name in KINDS]
OTHERS = [case for case in CASES if case not in USUAL]


@pytest.mark.extended
@pytest.mark.parametrize(
    "cases",
    [USUAL, *(pytest.param(OTHERS[part::2], marks=pytest.mark.slow) for part in range(2))],
)
def test_a_strategy_equals_simulate_and_resumes_to_the_bit(tmp_path, cases):
    first, second = launch(2, tmp_path, train_in_all_ways, cases)
    simulate = partial(fedlocal.simulate, rounds=ROUNDS, batch_size=None, runtime="loop")
    for case, (whole, resumed, in_buckets), (other, _, _) in zip(cases, first, second, strict=True):
        strategy = build_strategy(*case)
        expected = flatten(simulate(build_model(strategy), DATA, strategy).model)
        assert (whole - expected).abs().max() < 1e-9, case
        assert (in_buckets - expected).abs().max() < 1e-9, case
        assert torch.equal(resumed, whole), case
        assert torch.equal(other, whole), case


def test_the_manual_lists_what_runs():
    running = {name: build_strategy(name, {}) for name in NAMES if name not in REASONS}
    assert len(running) == 60 and "Sixty of the" in (ROOT / "docs/run/own-script.md").read_text()
    reference = (ROOT / "docs/reference/synchronize.md").read_text()
    listed = re.findall(r"`(\w+)`", re.search("without a compressor: (.*)", reference)[1])
    assert listed == [name for name, one in running.items() if not find_whole_model_component(one)]


def test_no_other_component_keeps_a_setting_of_the_client_optimizer():
    """The user's optimizer replaces these settings, so a copy of one would be stale."""
    found = set()
    for name in {*NAMES} - {*REASONS}:
        arguments = inspect.signature(getattr(strategies, name)).parameters
        for key in arguments.keys() & {"lr", "momentum", "weight_decay"}:
            with suppress(ValueError):
                one, other = (build_strategy(name, {key: value}) for value in (0.125, 0.25))
                if one.inner != other.inner and replace(one, inner=other.inner) != other:
                    found.add((name, key))
    # FedNova reads its copy only if the loop reports no lengths.
    assert found == {("fednova", "momentum")}


def test_the_other_strategies_are_refused():
    with single_rank():
        for name, reason in REASONS.items():
            model = build_network()
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            with pytest.raises(ValueError, match=reason):
                fedlocal.synchronize(model, optimizer, build_strategy(name, {}), examples=1)
