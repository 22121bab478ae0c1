"""A `simulate` folder of an earlier release ends like a new run, or is refused and unchanged."""

import json
import shutil
from functools import partial

import pytest

from fedlocal import accept
from tests.released import (
    corrected_parts,
    stored,
    stored_copied_tests,
    stored_lazy_sets,
    stored_model_writes,
    stored_scorings,
)
from tests.support.released import find_stored, list_stored, read_batch_order
from tests.support.run_folders import digests
from tests.support.scoring.runs import assert_right
from tests.support.scoring.usual_pairs import PAIRS

pytestmark = pytest.mark.extended

REPLAYED = r"of round [12] was .*superseded rule \(.*"
DATA = "data differ"
LATE_BUFFERS = "buffers that a model changes only after its first call"


def copy(name, here):
    shutil.copytree(find_stored(name), here, dirs_exist_ok=True)


def define(source):
    names = {}
    exec(source, names)
    return names["simulate"]


def assert_refused(resume, folder, cause, commit):
    before = digests(folder)
    with pytest.raises(ValueError, match=f"{cause}.*commit {commit}.*read_checkpoint"):
        resume()
    assert digests(folder) == before


def read_losses(result):
    return [row[key] for row in result.history for key in ("train_loss", "test_loss") if row[key]]


@pytest.mark.parametrize("name", list_stored("folders/calls/*"))
def test_a_call_of_the_latest_release_continues(name, here):
    copy(name, here / "run")
    case = name.rpartition("/")[2]
    resumed = define(stored.SIMULATE_MORE)(case, 6, "run")
    # The clients have one size, but not the same classes.
    stated = stored.SIMULATE_MORE.replace("fedproto(0.05, 2", "fedproto(0.05, 2, weights='uniform'")
    new = define(stated)(case, 6, None, batch_order=read_batch_order(name))
    assert resumed.params.tolist() == pytest.approx(new.params.tolist(), rel=1e-10, abs=1e-14)
    assert resumed.history[0]["wall_seconds"] != new.history[0]["wall_seconds"]


def test_a_call_without_a_record_is_refused_with_other_settings(here):
    copy("f736fdd/folders/python", here / "run")
    simulate = define(stored.SIMULATE.replace("vrl_sgd(0.1", "vrl_sgd(0.2"))
    assert_refused(partial(simulate, 6, "run"), here, "or of other settings", "f736fdd")


@pytest.mark.parametrize("name", list_stored("folders/private/python"))
def test_a_private_call_continues_only_if_it_has_a_record(name, here):
    pytest.importorskip("dp_accounting")
    copy(name, here / "run")
    simulate = partial(define(stored.SIMULATE_PRIVATE), "run")
    if (here / "run/checkpoint/record.json").exists():
        result = simulate()
        assert result.summary()["privacy"]["restarts"] and result.history[-1]["epsilon"] <= 8
        return
    before = digests(here / "run/checkpoint")
    with pytest.raises(ValueError, match=r"cannot be checked.*add the epsilons"):
        simulate()
    assert digests(here / "run/checkpoint") == before


@pytest.mark.filterwarnings("ignore:correction=Counts")
@pytest.mark.parametrize(
    "case", [case for case in corrected_parts.CASES if case != "invalid_chain"]
)
def test_a_users_components_of_0_5(case, here):
    copy("409c62e/corrected_parts", here)
    resume = partial(corrected_parts.train, case, 6, case)
    if case in ("field", "constant", "epochs", "unaffected"):
        end = json.loads((here / "ends.json").read_text())[case]
        assert resume() == pytest.approx(end, rel=1e-10)
    else:
        assert_refused(resume, here, f"{REPLAYED}own_code", "409c62e")


@pytest.mark.parametrize("name", stored_lazy_sets.SETS)
def test_datasets_of_0_6(name, here):
    causes = dict.fromkeys(
        ("method_loaded_random_test", "fedavg_loaded", "fedavg_stream_twins"), DATA
    )
    causes["method_drop_last"] = "local_steps of round 1 was 3, and is now 2"
    copy("78d0e80/lazy_sets", here)
    resume = partial(stored_lazy_sets.train, name, here, 4)
    if name in causes:
        assert_refused(resume, here, causes[name], "78d0e80")
    else:
        new = stored_lazy_sets.train(name, here / "new", 4)
        assert read_losses(resume()) == pytest.approx(read_losses(new), abs=1e-14)


@pytest.mark.parametrize("name", ["method_collated", "method_loaded", "fedavg_stream"])
def test_datasets_of_0_6_with_other_labels_are_refused(name, here, monkeypatch):
    copy("78d0e80/lazy_sets", here)
    monkeypatch.setattr(stored_lazy_sets, "Y", stored_lazy_sets.Y.roll(1).cumsum(0) % 2)
    resume = partial(stored_lazy_sets.train, name, here, 3)
    assert_refused(resume, here, f"({DATA}|{REPLAYED})", "78d0e80")


@pytest.mark.parametrize("name", stored_model_writes.MODELS)
def test_models_of_0_6_that_write_to_themselves(name, here):
    copy("78d0e80/model_writes", here)
    resume = partial(stored_model_writes.train, name, here, 4)
    if "buffer" in name:
        assert_refused(resume, here, LATE_BUFFERS, "78d0e80")
    elif name in ("parameter", "bfloat16"):
        assert_refused(resume, here, REPLAYED, "78d0e80")
    else:
        with accept("model_state"):
            new = stored_model_writes.train(name, here / "new", 4)
            assert read_losses(resume()) == pytest.approx(read_losses(new), rel=1e-10)


def test_a_finished_call_is_not_replayed_but_needs_all_its_buffers(here):
    copy("78d0e80/model_writes", here)
    assert len(stored_model_writes.train("parameter", here, 2).history) == 2
    resume = partial(stored_model_writes.train, "first_buffer", here, 2)
    assert_refused(resume, here / "first_buffer", LATE_BUFFERS, "78d0e80")


@pytest.mark.parametrize(("name", "kind"), stored_scorings.IS_WRONG)
def test_scores_of_0_7(name, kind, here):
    copy("f736fdd/scorings", here)
    resume = partial(stored_scorings.resume, name, kind, here, 3)
    if stored_scorings.IS_WRONG[name, kind]:
        assert_refused(resume, here, f"{REPLAYED}scoring", "f736fdd")
    else:
        assert_right(resume(), PAIRS[name])


def test_clients_of_0_9_that_held_out_copies(here):
    copy("20b5654/copied_tests", here)
    resume = partial(define(stored_copied_tests.SIMULATE), 5, "python")
    assert_refused(resume, here, DATA, "20b5654")
