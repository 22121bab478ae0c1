"""Train any strategy with one further feature on a non-IID least-squares problem."""

import traceback
from functools import cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from hydra.utils import instantiate
from torch import nn

import fedlocal
from fedlocal.builders.components import build_configured_strategy
from fedlocal.utils.run_warnings import collect_warnings
from tests.support.problems.least_squares import half_squared_error
from tests.support.problems.ragged import Adapted
from tests.support.strategies_in_conf import OF_ADAPTERS, composed, options_of

CLIENTS, INPUTS, OUTPUTS, EXAMPLES = 8, 10, 8, 12
ROUNDS = 210
COMPRESSORS = {
    "sparse": "{0}=topk {0}.compressor.ratio=0.1",
    "unbiased": "{0}=randomk {0}.compressor.ratio=0.25",
    "sign": "{0}=sign",
    "low_rank": "{0}=powersgd {0}.compressor.rank=1",
}
FEATURES = {
    **{
        f"{kind}_{link}": overrides.format(link)
        for link in ("uplink", "downlink")
        for kind, overrides in COMPRESSORS.items()
    },
    "participation": "participation=0.25",
    "momentum": "strategy.{momentum}=0.7",
    "schedule": "rate=step rate.at=[20] rate.factor=0.5",
    "unequal_steps": "period=by_speed clock.seconds_per_step=[3,4,6,12]",
    "dropouts": "faults=dropout faults.probability=0.3",
}


class Outcome(NamedTuple):
    """The excess loss after each third of a run, as a share of the first one, and its warnings."""

    excess: list[float]
    warnings: list[str]

    @property
    def diverges(self):
        """True if the run ends above its start, or is far from the optimum and moves away."""
        if not self.excess[-1] < 1:
            return True
        growth = [later > 3 * earlier for earlier, later in pairwise(self.excess)]
        return self.excess[-1] > 0.05 and len(growth) > 1 and all(growth)


@cache
def build_problem():
    """Return the clients, whose curvatures are from 0.3 to 1, the least loss, and the first."""
    rng = np.random.default_rng(0)
    center = rng.standard_normal((INPUTS, OUTPUTS))
    clients = []
    for _ in range(CLIENTS):
        rows, _ = np.linalg.qr(rng.standard_normal((EXAMPLES, INPUTS)))
        directions, _ = np.linalg.qr(rng.standard_normal((INPUTS, INPUTS)))
        x = rows * np.sqrt(EXAMPLES * np.geomspace(0.3, 1, INPUTS)) @ directions
        y = x @ (center + 0.5 * rng.standard_normal(center.shape))
        clients.append((torch.from_numpy(x), torch.from_numpy(y)))
    x, y = map(torch.cat, zip(*clients, strict=True))
    least = half_squared_error(x @ torch.linalg.lstsq(x, y).solution, y)
    return clients, float(least), float(half_squared_error(0 * y, y))


def build_model(name):
    """Return a linear model; it has two factors only for methods of adapters or features."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        if name == "fedproto":
            return nn.Sequential(nn.Linear(INPUTS, INPUTS), nn.Linear(INPUTS, OUTPUTS))
        if name in OF_ADAPTERS:
            adapted = Adapted(INPUTS, OUTPUTS, rank=OUTPUTS)
            nn.init.zeros_(adapted.base_layer.weight)
            nn.init.zeros_(adapted.base_layer.bias)
            return nn.Sequential(adapted)
    model = nn.Linear(INPUTS, OUTPUTS, bias=False)
    nn.init.zeros_(model.weight)
    model.tried_once = True
    return model


@cache
def train(name, overrides="", lr_factor=1.0, rounds=ROUNDS):
    """Return the outcome of a strategy with these overrides; None if it refuses them."""
    options = options_of(name)
    momentum = "local_momentum" if "local_momentum" in options else "momentum"
    if "{momentum}" in overrides and momentum not in options:
        return None
    # The others take normalized steps, as Adam does.
    lr = 0.05 if options["lr"] == "${lr}" else 0.01
    cfg = composed(
        f"strategy={name}",
        f"strategy.lr={lr * lr_factor}",
        f"K={CLIENTS}",
        "H=4",
        f"rounds={rounds}",
        *overrides.format(momentum=momentum).split(),
    )
    clients, least, first = build_problem()
    criterion = half_squared_error
    if name == "fedproto":
        # Prototypes need classes.
        clients = [(x, y.argmax(1)) for x, y in clients]
        criterion = nn.functional.cross_entropy
        least, first = 0, np.log(OUTPUTS)
    try:
        with collect_warnings():
            result = fedlocal.simulate(
                build_model(name),
                clients,
                build_configured_strategy(cfg),
                rounds,
                batch_size=None,
                loss=criterion,
                participation=cfg.participation,
                dtype=torch.float64,
                clock=instantiate(cfg.clock, _convert_="all"),
                faults=instantiate(cfg.faults),
                evaluate=fedlocal.Evaluate(rounds // 3, clients=False),
                progress=False,
            )
    except ValueError:
        # An error during the training is no refusal.
        if "run_rounds" in traceback.format_exc():
            raise
        return None
    # FedProto has no global model.
    column = "local_loss" if name == "fedproto" else "train_loss"
    losses = [row[column] for row in result.history if row["train_loss"] is not None]
    losses += [float("inf")] * bool(result.divergence)
    return Outcome([(loss - least) / (first - least) for loss in losses], [*result.stored_warnings])
