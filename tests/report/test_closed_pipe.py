"""The commands that print tables survive a reader that stops early, as `head` does."""

import os
import sys
from contextlib import contextmanager, suppress

import pytest

from fedlocal.report import command, listing

pytestmark = pytest.mark.extended


@contextmanager
def replace_stdout(file):
    with open(file, "w", buffering=1) as stream, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        patch.setattr(sys, "__stdout__", stream)
        yield
        with suppress(OSError):
            sys.stdout.close()


def test_a_closed_pipe_is_ignored_and_a_full_disk_is_not(summary, here):
    summary("dataset=quadratic", "K=2", "rounds=1")
    for main, options in (listing.main, []), (command.main, ["--out", "report"]):
        reader, writer = os.pipe()
        os.close(reader)
        with replace_stdout(writer):
            main(["run", *options])
        with replace_stdout("/dev/full"), pytest.raises(OSError, match="No space"):
            main(["run", *options])
    assert (here / "report/summary.csv").is_file()
