"""`synchronize` needs neither Flower nor Hydra, and frees its vectors at once."""

import gc
import subprocess
import sys

import pytest

from fedlocal import synchronize
from tests.support.equal_weights import vrl_sgd
from tests.support.user_loop import Script, single_rank

PROGRAM = """
import sys, torch, torch.distributed as dist, fedlocal, strategies
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
sync = fedlocal.synchronize(model, optimizer, strategies.vrl_sgd(period=1))
optimizer.step()
assert sync.step()
sync.finish()
print(*sorted({"flwr", "hydra", "omegaconf", "ray", "wandb"} & sys.modules.keys()), end="")
"""


@pytest.mark.extended
def test_a_run_imports_no_framework():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


def test_a_round_leaves_nothing_to_the_garbage_collector():
    script = Script()
    model, optimizer, _ = script.start()
    with single_rank():
        sync = synchronize(model, optimizer, vrl_sgd(period=1))
        script.train(sync, model, optimizer, None, range(2))
        gc.collect()
        script.train(sync, model, optimizer, None, range(2))
        assert gc.collect() == 0
