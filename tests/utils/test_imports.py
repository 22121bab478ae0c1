"""A user's `strategies`, `partitions` or `conf` beside ours: each is found."""

import fedlocal.partitions.storage
import pytest

import partitions.storage
import strategies
from strategies import vrl_sgd

MINE = """
from fedlocal.strategies import fedavg

def mine(lr, period):
    return fedavg(lr, period)
"""


def test_both_names_are_one_module():
    assert fedlocal.partitions.storage is partitions.storage and vrl_sgd is strategies.vrl_sgd
    assert partitions.storage.__spec__.name == "partitions.storage"


@pytest.fixture
def project(here):
    (here / "strategies.py").write_text(MINE)
    for name in ("partitions", "conf"):
        (here / name).mkdir()
        (here / name / "__init__.py").write_text("mine = 1\n")
    (here / "conf/config.yaml").write_text("mine: 1\n")
    return here


@pytest.mark.extended
def test_a_user_finds_both(project, run_script):
    program = """
import warnings
warnings.simplefilter("error", FutureWarning)
import fedlocal, strategies, partitions
from fedlocal.partitions import dirichlet
from fedlocal.strategies import double_squeeze, vrl_sgd
from fedlocal.data.clients.clients import Clients
print(strategies.mine(0.1, 2) == fedlocal.strategies.fedavg(0.1, 2), partitions.mine)
from strategies import fednova
from strategies.scaffold import scaffold
assert (fednova, scaffold) == (fedlocal.strategies.fednova, fedlocal.strategies.scaffold)
assert not hasattr(strategies, "nothing")
print(type(dirichlet([0, 1] * 20, 2, 0)).__name__, vrl_sgd.__module__)
"""
    (script := project / "program.py").write_text(program)
    done = run_script(script=script)
    assert done.out.splitlines() == ["True 1", "Partition fedlocal.strategies.vrl_sgd"], done


# Like `python -W error::FutureWarning -m fedlocal`: the project comes first on the path.
AS_MODULE = """
import runpy, warnings
warnings.simplefilter("error", FutureWarning)
runpy.run_module("fedlocal", run_name="__main__", alter_sys=True)
"""


@pytest.mark.integration
def test_the_command_finds_ours_and_runs_theirs(project, run_script):
    (script := project / "command.py").write_text(AS_MODULE)
    given = "K=2 H=1 rounds=1 dataset=synthetic model=logistic".split()
    theirs = "strategy=own", "strategy._target_=strategies.mine"
    done = run_script(*given, *theirs, "hydra.run.dir=run", script=script)
    assert done.code == 0, done.err
    assert '"strategies.py"' in (project / "run/origin.json").read_text()
    ours = run_script(*given, "hydra.run.dir=ours", script=script)
    assert ours.code == 0, ours.err
