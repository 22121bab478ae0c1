"""Token files become validation and test sets by their names."""

import gzip
from pathlib import Path

import numpy as np
import pytest

from fedlocal.data import text, text_csv, tokens


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(names):
    """Write files whose tokens are the file's position among the names."""
    for at, name in enumerate(names.split()):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        np.full(100, at, "<u2").tofile(name)


def sources(path, names, **settings):
    """Return the files that the train, validation and test sets come from."""
    write(names)
    data = tokens(path, 4, vocabulary=9, **settings)
    sets = data.x_train, data.x_val, data.x_test
    found = ([] if x is None else x[:, 0].unique().tolist() for x in sets)
    return [" ".join(names.split()[at] for at in each) for each in found]


@pytest.mark.parametrize(
    "splits",
    [
        ["web_train_000001.bin web_train_000002.bin", "", "web_val_000000.bin web_val_000001.bin"],
        ["news.train.bin", "news.valid.bin", "news.test.bin"],
        ["train.bin", "valid.bin", "test.bin"],
        ["train.bin", "", "valid.bin"],
        ["Train.bin", "dev.bin", "TEST-1.bin test2.bin"],
        ["latest.bin interval.bin dev.bin", "", "test.bin"],
        ["test_run_train.bin", "", "test_run_val.bin"],
    ],
)
def test_files_of_a_folder(splits, caplog):
    assert sources(".", " ".join(splits)) == splits
    assert all(name in caplog.text for name in " ".join(splits[1:]).split())


@pytest.mark.parametrize(
    ("splits", "others"),
    [
        (["web_train_000001.bin", "", "web_val_000000.bin"], "web_train_000002.bin edu_val_0.bin"),
        (["site1_train.bin", "site1_val.bin", "site1_test.bin"], "site2_test.bin val.bin"),
        (["train_1.bin", "", "test_1.bin"], "test_2.bin"),
        (["news.bin", "", "news.val.bin"], "test.bin"),
        (["news.bin", "", "val.bin"], "test.bin"),
    ],
)
def test_files_next_to_a_training_file(splits, others):
    assert sources(splits[0], " ".join([*splits, others])) == splits


def test_a_given_test_file_comes_first():
    names = "train.bin val.bin test.bin other.bin"
    assert sources("train.bin", names, test="other.bin") == ["train.bin", "val.bin", "other.bin"]
    assert sources("train.bin", names, test="val.bin") == ["train.bin", "", "val.bin"]


@pytest.mark.parametrize("name", ["ptb.{}.txt", "ptb.{}.txt.gz", "wiki.{}.raw", "cooking.{}"])
def test_texts_share_one_alphabet(name):
    for split, letter in (("train", b"c"), ("valid", b"a"), ("test", b"b")):
        pack = gzip.compress if name.endswith("gz") else bytes
        Path(name.format(split)).write_bytes(pack(letter * 41))
    Path(name.format("test") + ".py").write_text("z" * 41)
    data = tokens(name.format("train"), 4, test_windows=3)
    assert [x[:, 0].tolist() for x in (data.x_train, data.x_val, data.x_test)] == [
        *([2] * 10, [0] * 3, [1] * 3)
    ]
    assert data.num_tokens == 3 and not data.set_aside


def test_each_client_is_tested_on_its_own_file():
    write("a_train.bin b_train.bin a_test.bin test_b.bin")
    data = tokens(".", 4)
    assert data.test_client_ids.tolist() == (data.x_test[:, 0] - 2).tolist() == [0] * 24 + [1] * 24
    write("c_train.bin")
    assert tokens(".", 4).test_client_ids is None


def test_file_names_that_are_the_same_text_are_one_client():
    write("Zu\u0308rich.bin bern.bin")
    assert tokens(".", 4).client_names == ["Zürich.bin", "bern.bin"]


def test_files_that_are_not_used_are_named(caplog):
    assert sources("news.bin", "news.bin valid.bin") == ["news.bin", "", "news.bin"]
    assert "not used: valid.bin; the names do not match news.bin" in caplog.text
    Path("test.txt").write_text("some text")
    np.zeros(4, "<u2").tofile("test.bin")
    assert sources(".", "news.bin valid.bin") == ["news.bin", "", "valid.bin"]
    assert "not used: test.txt" in caplog.text
    assert "shorter than a window: test.bin" in caplog.text


def test_a_folder_with_only_such_names_is_still_trained_on(caplog):
    assert sources(".", "test_a.bin test_b.bin")[0] == "test_a.bin test_b.bin"
    assert "only files named as validation or test sets; training on test_a.bin" in caplog.text


def test_other_text_datasets_name_the_splits_that_they_do_not_read(caplog):
    for split in ("train", "dev", "test"):
        Path(f"ptb.{split}.txt").write_text("abc" * 9)
        Path(f"{split}.csv").write_text(
            "label,text,split,client_id\n" + "1,a b,train,7\n2,b,test,8\n" * 2
        )
    text("ptb.train.txt", 2, speakers=False)
    assert "not used: ptb.dev.txt, ptb.test.txt; dataset=tokens reads" in caplog.text
    text_csv(".", text="text")
    assert "not used: dev.csv; only" in caplog.text
    text_csv("train.csv", text="text")
    assert "not used: dev.csv, test.csv" in caplog.text


def test_an_unreadable_file_that_was_only_found_by_its_name_is_named(caplog):
    Path("test.bin").touch()
    assert sources("train.bin", "train.bin val.bin") == ["train.bin", "", "val.bin"]
    assert any(line.startswith("not used: ") and "test.bin" in line for line in caplog.messages)
    with pytest.raises(ValueError, match=r"test\.bin"):
        tokens("train.bin", 4, test="test.bin")


@pytest.mark.parametrize(
    ("path", "damaged", "is_refused"),
    [
        ("train.bin", "val.bin", True),
        ("train.bin", "valid.bin", False),
        (".", "val.bin", True),
        (".", "bob.test.bin", True),
        (".", "test.bin", False),
        (".", "test/a.bin", False),
    ],
)
def test_only_a_file_that_may_be_unrelated_is_left_out(caplog, path, damaged, is_refused):
    write(f"train.bin {damaged}")
    Path(damaged).write_bytes(b"abc")
    if is_refused:
        with pytest.raises(ValueError, match=f"{damaged} as tokens of uint16"):
            tokens(path, 4)
    else:
        assert tokens(path, 4, vocabulary=9).set_aside == ("test",) and "not used: " in caplog.text


@pytest.mark.parametrize(
    "splits",
    [
        ["train/a.bin train/b.bin", "val/a.bin", "test/a.bin test/b.bin"],
        ["Train/0.bin", "", "dev/0.bin"],
        ["a.bin b.bin", "validation/train.bin", "test/a.bin"],
        ["train/web_train_1.bin", "train/web_val_0.bin", "test.bin"],
    ],
)
def test_subfolders_are_splits(splits, caplog):
    assert sources(".", " ".join(splits)) == splits
    assert all(name in caplog.text for name in " ".join(splits[1:]).split())
    assert "not used" not in caplog.text


def test_clients_in_subfolders_have_their_own_test_files():
    write("train/a.bin train/b.bin test/a.bin test/b.bin")
    data = tokens(".", 4)
    assert data.client_names == ["a.bin", "b.bin"] and data.test_client_ids is not None
    assert data.test_client_ids.tolist() == (data.x_test[:, 0] - 2).tolist()


@pytest.mark.parametrize(
    ("path", "others", "warning"),
    [
        (".", "all.bin", "not used: all.bin; "),
        (".", "north/a.bin train/more/a.bin", "not used: north, train/more; only the files"),
        ("train", "val/a.bin test/a.bin", "not used: test, val; dataset.path="),
        ("train/a.bin", "val/a.bin", "not used: val; dataset.path="),
    ],
)
def test_what_subfolders_leave_unread_is_named(path, others, warning, caplog):
    assert sources(path, f"train/a.bin {others}") == ["train/a.bin", "", "train/a.bin"]
    assert warning in caplog.text


def test_a_folder_of_other_subfolders_is_refused_with_their_names():
    write("north/a.bin south/a.bin")
    with pytest.raises(FileNotFoundError, match="to train on; not searched: north, south; only"):
        tokens(".", 4)


def test_a_damaged_file_in_a_subfolder_is_refused():
    write("train/a.bin val/a.bin")
    Path("val/a.bin").write_bytes(b"abc")
    with pytest.raises(ValueError, match=r"a\.bin as tokens of uint16"):
        tokens(".", 4)
