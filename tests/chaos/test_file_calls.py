"""A process that ends between two of its changes of files leaves what the next one goes on from."""

import os
import shutil
from functools import partial

import pytest
import torch

from fedlocal.runs.checkpoints.checkpoint import load_checkpoint, save_checkpoint
from tests.support.forks import SHORT, at_change, fedlocal, results, run, warm

pytestmark = pytest.mark.integration

ENDED = 99
end = partial(os._exit, ENDED)


def test_a_checkpoint_is_the_old_one_or_the_new_one(tmp_path, tmp_path_factory):
    """The process ends before each change that saving makes."""
    place, log = warm(tmp_path_factory.getbasetemp()) / "checkpoint", tmp_path / "log"
    old = load_checkpoint(place, torch.device("cpu"))
    new = old._replace(identity=old.identity._replace(run="another"))
    for change in range(1000):
        save_checkpoint(tmp_path, old)
        log.write_text("")
        ended = run(
            partial(save_checkpoint, tmp_path, new), first=partial(at_change, change, end, log)
        )
        found = load_checkpoint(tmp_path, torch.device("cpu")).identity.run
        # All before the one at which the process ended.
        done = log.read_text().split()[:change]
        # The journal is replaced first, and then the state.
        assert found == ("another" if done.count("replace") == 2 else old.identity.run), change
        if ended.code != ENDED:
            break
    assert ended.code == 0 and {"write_record", "fsync", "replace"} < {*done} and change > 15


@pytest.mark.slow
@pytest.mark.parametrize("before", [0, 2])
def test_a_run_that_ended_before_any_change_of_files_is_resumed(tmp_path, tmp_path_factory, before):
    """A new run of three rounds, or one of two rounds that is made longer."""
    warm(tmp_path_factory.getbasetemp())
    log, start, command = tmp_path / "log", tmp_path / "start", (fedlocal, *SHORT, "rounds=3")
    assert run(*command, f"hydra.run.dir={tmp_path}/whole").code == 0
    start.mkdir()
    if before:
        assert run(*command, f"rounds={before}", f"hydra.run.dir={start}").code == 0
    shutil.copytree(start, tmp_path / "noted")
    noted = partial(at_change, -1, end, log)
    assert run(*command, f"hydra.run.dir={tmp_path}/noted", first=noted).code == 0
    names = log.read_text().split()
    for change, name in enumerate(names):
        # Of several writes in a row the last; none has an effect before its file is renamed.
        if names[change + 1 : change + 2] == [name]:
            continue
        folder = tmp_path / str(change)
        again = (*command, f"hydra.run.dir={folder}")
        shutil.copytree(start, folder)
        assert run(*again, first=partial(at_change, change, end)).code == ENDED
        assert run(*again).code == 0, (change, name)
        assert results(folder) == results(tmp_path / "whole"), (change, name)
        assert not [*folder.rglob(".draft-*")]
