"""`synchronize` needs neither Flower nor Hydra."""

import subprocess
import sys

import pytest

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
