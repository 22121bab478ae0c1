"""A user's `strategies`, `partitions` or `conf` beside ours: each is found."""

import subprocess
import sys

import fedlocal.partitions.storage
import pytest
from fedlocal.strategies import vrl_sgd

import partitions.storage
import strategies
from tests.support.paths import ROOT

HOME = ROOT
MINE = """
from fedlocal.strategies import fedavg

def mine(lr, period):
    return fedavg(lr, period)
"""


def test_both_names_are_one_module():
    assert fedlocal.partitions.storage is partitions.storage and vrl_sgd is strategies.vrl_sgd
    assert partitions.storage.__spec__.name == "partitions.storage"


def python(folder, program):
    return subprocess.run(
        [sys.executable, "-W", "error::FutureWarning", *program], cwd=folder, text=True,
        env={"PYTHONPATH": str(HOME), "OMP_NUM_THREADS": "1"}, capture_output=True, check=False,
    )  # fmt: skip


@pytest.fixture
def project(tmp_path):
    (tmp_path / "strategies.py").write_text(MINE)
    for name in ("partitions", "conf"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("mine = 1\n")
    (tmp_path / "conf/config.yaml").write_text("mine: 1\n")
    return tmp_path


def test_a_user_finds_both(project):
    program = """
import fedlocal, strategies, partitions
from fedlocal.partitions import dirichlet
from fedlocal.strategies import double_squeeze, vrl_sgd
from fedlocal.data.clients import Clients
print(strategies.mine(0.1, 2) == fedlocal.strategies.fedavg(0.1, 2), partitions.mine)
from strategies import fednova
from strategies.scaffold import scaffold
assert (fednova, scaffold) == (fedlocal.strategies.fednova, fedlocal.strategies.scaffold)
assert not hasattr(strategies, "nothing")
print(type(dirichlet([0, 1] * 20, 2, 0)).__name__, vrl_sgd.__module__)
"""
    done = python(project, ["-c", program])
    assert done.stdout.splitlines() == ["True 1", "Partition fedlocal.strategies.vrl_sgd"], done


@pytest.mark.integration
def test_the_command_finds_ours_and_runs_theirs(project):
    given = "K=2 H=1 rounds=1 dataset=synthetic model=logistic hydra.run.dir=run"
    theirs = "strategy=own strategy._target_=strategies.mine"
    done = python(project, ["-m", "fedlocal", *given.split(), *theirs.split()])
    assert done.returncode == 0, done.stderr
    assert '"strategies.py"' in (project / "run/origin.json").read_text()
    ours = python(project, ["-m", "fedlocal", *given.split()[:-1], "hydra.run.dir=ours"])
    assert ours.returncode == 0, ours.stderr
