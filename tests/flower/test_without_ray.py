"""Flower installs no Ray on Python 3.15."""

import sys

import pytest

pytestmark = pytest.mark.extended


def test_the_command_names_ray_in_one_line(cli, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    done = cli("runtime=flower", "rounds=1")
    (line,) = done.err.splitlines()
    assert done.code == 2 and "needs Ray" in line and "only on Python 3.14" in line
