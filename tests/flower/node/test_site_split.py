"""A site's training rows and test rows stay disjoint, however its data change."""

import json
import pickle
import re
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fedlocal.flower.node import build as node_build
from fedlocal.flower.node.data import DataHistory
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.settings.errors import ConfigError
from tests.support.flower.numbered_rows import FORMS, NumberedLab, Row, create_rows
from tests.support.flower.ruled_lab import PRIVATE, RuledLab, write_budget
from tests.support.flower.site_files import read_scores

pytestmark = pytest.mark.extended

METHOD = "strategy=fedlocal.Method"
FIRST = create_rows(range(40))
MORE = create_rows(range(46))
slow = partial(pytest.param, marks=pytest.mark.slow)

# Each change maps the rows, and the numbers of a training row and a test row, to the next rows.
CHANGES = {
    "added": lambda rows, two: [*MORE[40:43], *rows, *MORE[43:]],
    "reordered": lambda rows, two: rows[::-1],
    "removed": lambda rows, two: [row for row in rows if row.number not in two],
    "returned": lambda rows, two: MORE,
    "relabeled": lambda rows, two: [row._replace(label=1 - row.label) for row in rows],
    "duplicated": lambda rows, two: [*(MORE[number] for number in two), *MORE],
    "restored": lambda rows, two: FIRST,
}


@pytest.fixture
def create_lab(tmp_path, monkeypatch):
    return partial(NumberedLab, tmp_path, monkeypatch)


def interrupt(lab, settings="", after=1):
    lab.events[after] = lambda: lab.down.update(lab.names)
    with pytest.raises(NodesMissing):
        lab.run(settings)
    lab.down.clear()


def check_disjoint(lab):
    trained = {number for rows, _ in lab.splits for number in rows}
    tested = {number for _, rows in lab.splits for number in rows}
    assert trained and tested == {*lab.splits[0][1]} and not trained & tested


@pytest.mark.parametrize(
    ("form", "changes"),
    [
        ("table", CHANGES),
        ("split texts", ["added", "removed", "restored"]),
        *(slow(form, CHANGES) for form in FORMS if form != "table"),
    ],
    ids=lambda value: value if isinstance(value, str) else len(value),
)
def test_known_rows_keep_their_sides_and_new_rows_train(create_lab, form, changes):
    lab = create_lab(form)
    seen = {}

    def apply_change(before, name):
        seen[before] = {row.number for row in lab.rows}, lab.splits[-1]
        lab.write(CHANGES[name](lab.rows, [side[0] for side in lab.splits[0]]))

    for done, names in enumerate(zip(["first", *changes], changes, strict=False), 1):
        lab.events[done] = partial(apply_change, *names)
    lab.run(f"rounds={len(changes) + 1}")
    check_disjoint(lab)
    assert len(seen) == len(changes) and lab.splits[-1] == lab.splits[0]
    held_out = {*lab.splits[0][1]}
    # New images in a folder test/ are not used.
    optional = {*range(40, 46)} if "split" in form and "images" in form else set()
    for name, (present, (trained, tested)) in seen.items():
        assert {*tested} == present & held_out, name
        assert {*trained} - optional == present - held_out - optional, name


@pytest.mark.parametrize("form", ["npz", *map(slow, ["streamed images", "split loader", "texts"])])
def test_a_resume_keeps_the_sides_and_the_server_counts_them(create_lab, form):
    lab = create_lab(form, ("north", "south"))
    # Without a state folder, the record is in the user's cache.
    del lab.configs["south"]["state"]
    interrupt(lab)
    lab.write(MORE[::-1])
    lab.run("rounds=2")
    check_disjoint(lab)
    count = len(lab.splits[0][1])
    assert lab.summary()["client_weights"] == [40 - count, 46 - count]
    assert read_scores(lab)["test_examples"][-1] == count


@pytest.mark.parametrize("form", ["streamed images", slow("groups"), slow("split files")])
def test_an_edited_row_is_recognized_by_its_file_or_its_group(create_lab, form):
    lab = create_lab(form)
    lab.events[1] = lambda: lab.write([row._replace(value=2) for row in MORE])
    lab.run("rounds=2")
    check_disjoint(lab)
    assert lab.splits[-1][1] == lab.splits[0][1]


def test_new_rows_follow_their_group_and_a_merged_group_stops_the_run(create_lab):
    lab = create_lab("groups")
    interrupt(lab)
    trained, tested = lab.splits[0]
    lab.write([row._replace(patient=row.patient % 3) for row in FIRST])
    with pytest.raises(ConfigError, match=r"site south .* Remove that group"):
        lab.run()
    lab.write([Row(50, 1, 0, tested[0] // 2), Row(51, 1, 0, trained[0] // 2), *MORE[:41]])
    lab.run("rounds=2")
    assert lab.splits[-1] == ([*trained, 40, 51], [*tested, 50])


@pytest.mark.parametrize(
    ("settings", "rows", "reason"),
    [
        (METHOD, MORE, "keeps a state"),
        slow("strategy=vrl_sgd", FIRST[::-1], "keeps a state"),
        slow(PRIVATE, MORE, "privacy account"),
        ("", [row._replace(value=2) for row in FIRST], "too few of its rows are recognized"),
    ],
)
def test_a_refused_change_leaves_the_split_as_it_was(create_lab, settings, rows, reason):
    lab = create_lab()
    lab.events[1] = lambda: lab.write(rows)
    with pytest.raises(ConfigError, match=f"{reason}.* Restore the data"):
        lab.run(settings := f"{settings} rounds=2")
    lab.write(FIRST)
    lab.run(settings)
    assert lab.rounds_done() == 2 and all(split == lab.splits[0] for split in lab.splits)


@pytest.mark.parametrize("settings", ["", slow(METHOD)])
def test_a_lost_state_folder_stops_the_run_until_it_is_restored(create_lab, settings):
    lab = create_lab()
    state = lab.home / "south/state"
    lab.events[1] = lambda: (state.rename(lab.home / "backup"), lab.write(FIRST[::-1]))
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"lost its record.* Restore the site's state folder"):
            lab.run(settings)
    shutil.copytree(lab.home / "backup", state, dirs_exist_ok=True)
    lab.write(FIRST if settings else FIRST[::-1])
    lab.run(f"{settings} rounds=2")
    check_disjoint(lab)


@pytest.mark.slow
def test_a_site_can_confirm_that_its_data_are_unchanged(create_lab):
    lab = create_lab()
    interrupt(lab)
    shutil.rmtree(lab.home / "south/state")
    with pytest.raises(ConfigError, match="confirm there"):
        lab.run()
    file = lab.home / (lab.home / "south/events.log").read_text().split("empty file ")[1].strip()
    file.touch()
    lab.write(MORE)
    with pytest.raises(ConfigError, match="or the data that the run began with"):
        lab.run()
    lab.write(FIRST)
    lab.events[2] = lambda: lab.write(MORE)
    lab.run("rounds=3")
    check_disjoint(lab)
    assert not file.exists()


@pytest.mark.slow
def test_a_damaged_record_is_rebuilt_only_if_the_data_have_never_changed(create_lab):
    lab = create_lab()
    interrupt(lab)
    (file,) = lab.home.glob("south/state/held-out/*")
    file.write_bytes(file.read_bytes()[:200])
    lab.events[2] = lambda: lab.write(MORE)
    interrupt(lab, after=3)
    check_disjoint(lab)
    file.write_bytes(b"")
    with pytest.raises(ConfigError, match=r"Restore the site's state folder\. Then"):
        lab.run()


def begin_without_record(lab, monkeypatch, settings, has_history):
    """Begin a run as version 0.7 did; without a history, as version 0.4 did."""
    with monkeypatch.context() as patch:
        patch.setattr(node_build, "build_job_with_stored_split", lambda build, *_: (build(), None))
        if not has_history:
            patch.setattr(DataHistory, "_save", lambda self: None)
        interrupt(lab, settings)


@pytest.mark.parametrize(
    ("settings", "has_history"), [("", True), slow("", False), slow(METHOD, True)]
)
def test_an_earlier_run_resumes_only_on_its_rows(create_lab, monkeypatch, settings, has_history):
    lab = create_lab()
    begin_without_record(lab, monkeypatch, settings, has_history)
    lab.write(FIRST[::-1] if has_history else MORE)
    with pytest.raises(ConfigError, match="or the data that the run began with"):
        lab.run(settings)
    lab.write(FIRST)
    if not has_history:
        with pytest.raises(ConfigError, match="confirm there that the data are unchanged"):
            lab.run(settings)
        for log in lab.home.glob("*/events.log"):
            Path(re.findall(r"the empty file (\S+)", log.read_text())[-1]).touch()
    lab.events[2] = lambda: lab.write(FIRST if settings else MORE)
    lab.run(f"{settings} rounds=3")
    check_disjoint(lab)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["groups", "augmented", "split loader", "streamed images"])
@pytest.mark.parametrize("method", ["", METHOD])
def test_the_record_changes_no_run_on_unchanged_data(create_lab, monkeypatch, form, method):
    lab = create_lab(form)
    lab.events[1] = lambda: lab.write(FIRST)
    lab.run(f"{method} rounds=2")
    recorded = lab.weights(), read_scores(lab)
    lab.folder = lab.home / "second"
    monkeypatch.setattr(
        node_build, "build_job_with_stored_split", lambda build, *_: (build(), None)
    )
    lab.run(f"{method} rounds=2")
    assert (lab.weights(), read_scores(lab)) == recorded


def test_a_site_that_held_out_nothing_holds_out_no_new_row(create_lab):
    lab = create_lab(names=("north", "south"))
    lab.write(FIRST[:1])
    lab.events[1] = lambda: lab.write(FIRST)
    lab.run("rounds=2")
    assert lab.splits[-1] == ([*range(40)], [])


@pytest.mark.slow
def test_a_late_site_draws_its_split_when_it_joins(create_lab):
    lab = create_lab(names=("north", "south"))
    lab.down.add("south")
    lab.events[1] = lab.down.clear
    lab.events[2] = lambda: lab.write(MORE)
    lab.run("rounds=3 runtime.min_nodes=1")
    check_disjoint(lab)
    assert [*map(len, lab.splits[-1])] == [38, 8]


@pytest.mark.slow
def test_least_rows_counts_the_remaining_rows_and_the_record_stays_at_the_site(tmp_path):
    lab = RuledLab(tmp_path)
    lab.set_rules("scores = true\nleast_rows = 4")
    interrupt(lab, settings := "evaluate.clients=true rounds=2")
    (file,) = lab.home.glob("west/state/held-out/*")
    with np.load(file) as archive:
        record = archive["rows"]
    lines = lab.table("west").read_text().splitlines()
    lab.table("west").write_text("\n".join(np.delete(lines, 1 + record["side"].argmax())))
    with pytest.raises(ConfigError, match=r"site west .*allow\.least_rows"):
        lab.run(settings)
    # A new draw from these 14 rows would hold out only 3.
    trained = np.flatnonzero(record["side"] == 0)
    lab.table("west").write_text("\n".join(np.delete(lines, 1 + trained[:6])))
    lab.run(settings)
    assert read_scores(lab)["test_examples"][-1] == 4
    sent = pickle.dumps([message.content for message in lab.messages])
    assert not any(key.tobytes() in sent or str(key).encode() in sent for key in record["inputs"])


@pytest.mark.slow
def test_a_site_with_a_budget_has_no_record_and_no_status(tmp_path):
    lab = RuledLab(tmp_path)
    lab.set_rules(write_budget(50))
    lab.run(f"{PRIVATE} rounds=1")
    sites = json.loads((lab.folder / "sites.json").read_text())["sites"]
    assert "split" not in sites[-1]["outline"] and not [*tmp_path.rglob("held-out")]
