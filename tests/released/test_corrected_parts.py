"""Runs of version 0.5 keep the behavior that 0.6 has corrected, or warn that they cannot."""

import json
import shutil
from pathlib import Path

import pytest
from torch.nn.functional import cross_entropy

from fedlocal.runs.checkpoints import legacy_behavior
from fedlocal.runtime import Vmapped
from tests.released.corrected_parts import KEPT, train
from tests.released.stored import ENDS, end_of
from tests.released.stored_corrected_parts import PARTS
from tests.support.released import find_stored

pytestmark = pytest.mark.extended


@pytest.fixture
def ends(here):
    """Copy the stored folders, and return the ends of uninterrupted runs of 0.5."""
    shutil.copytree(find_stored("409c62e/corrected_parts"), here, dirs_exist_ok=True)
    stored = json.loads((here / "ends.json").read_text())
    return {case: pytest.approx(end, rel=1e-10) for case, end in stored.items()}


@pytest.mark.parametrize("case", KEPT)
def test_a_run_ends_as_in_its_release_after_two_resumes(ends, caplog, case):
    assert train(case, 6) != ends[case] and "a fault" not in caplog.text
    train(case, 4, case)
    assert train(case, 6, case) == ends[case]
    assert caplog.text.count(f"{case} keeps a fault of versions before 0.6") == 2


def test_all_jobs_of_a_sweep_keep_the_behavior(ends, cli):
    shutil.copy(PARTS, ".")
    assert not Path("sweep/1").exists()
    done = cli("resume=sweep")
    assert done.code == 0, done
    for job in ("sweep/0", "sweep/1"):
        assert f"{job} keeps a fault" in done.out + done.err
        assert end_of(Path(job), ENDS) == ends[job]


def test_a_chain_that_is_valid_only_without_its_subclasses_still_runs(ends):
    with pytest.warns(UserWarning, match="leaves out its subclasses of NoCorrection.*same kind"):
        assert train("invalid_chain", 6, "invalid_chain") == ends["invalid_chain"]


def test_an_unaffected_run_gets_no_warning(ends, caplog):
    assert train("unaffected", 6, "unaffected") == ends["unaffected"]
    assert "a fault" not in caplog.text


@pytest.mark.filterwarnings("ignore:correction=Counts")
@pytest.mark.parametrize(("case", "words"), [("state_on_self", "calls"), ("cache", "cached")])
def test_a_behavior_that_no_checkpoint_stores_is_named(ends, caplog, case, words):
    train(case, 3, case)
    (warning,) = (line for line in caplog.messages if "changes after round 2" in line)
    assert words in warning


def test_a_run_on_nodes_warns_that_its_components_change(ends, caplog, monkeypatch):
    monkeypatch.setattr(legacy_behavior, "runs_on_flower_nodes", lambda sim: True)
    assert train("uplink", 6, "uplink") != ends["uplink"]
    assert "changes after round 2" in caplog.text and "keeps a fault" not in caplog.text


def test_a_run_with_legacy_behavior_follows_a_loss_that_a_callback_changes(ends):
    def resume(folder, runtime):
        rows = []

        def loss(output, target):
            return cross_entropy(output, target) * (1 + len(rows))

        shutil.copytree("chain", folder)
        return train("chain", 6, folder, loss=loss, on_round=rows.append, runtime=runtime)

    traced = resume("traced", Vmapped(program="recorded"))
    assert traced == pytest.approx(resume("loop", "loop"), rel=1e-10)
