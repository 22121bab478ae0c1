"""What Windows lacks, left out here: the command and `simulate` run without it."""

import pytest

PROGRAM = """
import os, psutil, signal, sys, torch
for name in ("resource", "pwd", "grp", "termios"):
    sys.modules[name] = None
for name in ("SIGUSR1", "SIGUSR2", "SIGKILL", "SIGHUP"):
    delattr(signal, name)
for name in ("fork", "getuid", "killpg", "setsid", "sched_getaffinity"):
    delattr(os, name)
# With these, `getpass` would not look for `pwd`.
for name in ("LOGNAME", "USER", "LNAME", "USERNAME"):
    os.environ.pop(name, None)
import fedlocal
from strategies import fedavg
clients = [(torch.randn(20, 4), torch.arange(20) % 2) for _ in range(3)]
result = fedlocal.simulate(torch.nn.Linear(4, 2), clients, fedavg(0.1, 2), rounds=2, resume="own")
assert result.is_finished
from fedlocal.cli.main import main
main()
"""
GIVEN = "K=2 H=1 rounds=2 dataset=synthetic model=logistic hydra.run.dir=run"


@pytest.mark.integration
def test_a_run_without_what_windows_lacks(run_script, here):
    (program := here / "program.py").write_text(PROGRAM)
    outcome = run_script(*GIVEN.split(), script=program)
    assert outcome.code == 0, outcome.err
    assert (here / "run/summary.json").exists()
