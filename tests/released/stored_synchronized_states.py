"""Run this module with `python -m` to store states of `synchronize` in a new format."""

from copy import deepcopy
from functools import partial
from pathlib import Path

import torch

from fedlocal import synchronize
from fedlocal.slots.compress import ErrorFeedback, TopK
from tests.support.equal_weights import adacomm, cocod_sgd, diloco, fedvarp, scaffold, vrl_sgd
from tests.support.user_loop import Script, build_network, flatten, single_rank

FOLDER = Path(__file__).parent / "synchronized_states"
SPARSE = ErrorFeedback(TopK(0.3))
STRATEGIES = {
    "adacomm": adacomm(initial_period=3, block=1),
    "cocod_sgd": cocod_sgd(period=3),
    "diloco": diloco(period=3),
    "fedvarp": fedvarp(period=3),
    "scaffold": scaffold(period=3),
    "vrl_sgd": vrl_sgd(period=3, uplink=SPARSE, downlink=SPARSE),
}


def train(name, state=None):
    """Return the state after four steps, and the model after eight; a given state skips four."""
    script = Script(partial(build_network, norm=True))
    model = script.build_model()
    optimizer = (torch.optim.AdamW if name == "diloco" else torch.optim.SGD)(
        model.parameters(), 0.1
    )
    sync = synchronize(model, optimizer, STRATEGIES[name], examples=8)
    if state is None:
        script.train(sync, model, optimizer, None, range(4))
        state = deepcopy(sync.state_dict())
    else:
        sync.load_state_dict(state)
    script.train(sync, model, optimizer, None, range(4, 8))
    sync.finish()
    return state, flatten(model)


if __name__ == "__main__":
    with single_rank():
        stored = {name: train(name) for name in STRATEGIES}
    state, _ = stored["vrl_sgd"]
    FOLDER.mkdir(exist_ok=True)
    with (FOLDER / f"format_{state['fedlocal_format']}.pt").open("xb") as file:
        torch.save(stored, file)
