"""The command skips Python's teardown only where no data and no exit code can be lost."""

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

# Stands in for the installed script, and for a library with a finalizer and an exit handler.
SCRIPT = """
import atexit, os, sys
from fedlocal.cli.main import register_fast_exit

class Finalized:
    def __del__(self, write=os.write):
        write(2, b"finalizer")

kept = Finalized()
atexit.register(print, "handler", end="")
print("buffered", end=" ")
{before}
register_fast_exit()
{after}
"""


@pytest.fixture
def run_script(tmp_path):
    def run(name="fedlocal", before="", after=""):
        # The installed script lies in the environment's folder of scripts.
        before += "\nimport sysconfig\n"
        before += f"__file__ = os.path.join(sysconfig.get_path('scripts'), {name!r})"
        code = SCRIPT.format(before=before, after=after)
        # The suite's startup module would count as a user's.
        env = os.environ | {"PYTHONUNBUFFERED": "", "PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            [sys.executable, "-c", code], cwd=tmp_path, env=env, capture_output=True, text=True
        )
        assert done.stdout == "buffered handler", done
        return done.returncode, done.stderr

    return run


@pytest.mark.skipif(sys.platform != "linux", reason="other systems report no modes of open files")
def test_the_command_runs_exit_handlers_and_flushes_but_skips_finalizers(run_script):
    assert run_script() == (0, "")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems report no modes of open files")
def test_the_buffers_of_c_libraries_are_flushed(run_script):
    before = "import ctypes; c = ctypes.CDLL(None); c.fdopen.restype = ctypes.c_void_p\n"
    before += "c.fputs(b'from C', ctypes.c_void_p(c.fdopen(2, b'w')))"
    assert run_script(before=before) == (0, "from C")


def test_an_unclosed_file_is_written(run_script, tmp_path):
    assert run_script(before="log = open('log', 'w'); log.write('last')") == (0, "finalizer")
    assert (tmp_path / "log").read_text() == "last"


def test_finalizers_run_with_a_users_module(run_script, tmp_path):
    (tmp_path / "mine.py").touch()
    assert run_script(before="import mine") == (0, "finalizer")


def test_another_program_keeps_its_exit_code(run_script):
    assert run_script(name="other", after="sys.exit(3)") == (3, "finalizer")


def test_a_wrapper_with_runpy_keeps_its_exit_code(run_script):
    swap = "own = sys.modules['__main__']; sys.modules['__main__'] = copy = type(own)('__main__')"
    before = f"{swap}; copy.__file__ = 'fedlocal'"
    after = "sys.modules['__main__'] = own; sys.exit(3)"
    assert run_script(before=before, after=after) == (3, "finalizer")
