"""Classes and clients that are called None or 01234: none of them is lost without a line."""

import pytest

from fedlocal.data import csv, read_table

ROWS = "sleep,disorder\n" + "7,None\n5,Apnea\n6,Insomnia\n" * 9


@pytest.fixture
def written(tmp_path):
    def write(text, name="t.csv"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


@pytest.mark.parametrize("target", [None, 2, "disorder"])
def test_words_for_missing_classes_are_named_or_kept(written, caplog, target):
    path = written(ROWS)
    assert read_table(path, target=target).class_names == ("Apnea", "Insomnia")
    assert f"{path}, column disorder: None in 9 rows counts as missing" in caplog.text
    table = read_table(path, target=target, keep="disorder")
    assert table.class_names == ("Apnea", "Insomnia", "None")
    assert table.y.tolist() == [2, 0, 1] * 9


def test_words_for_missing_clients_are_named_or_kept(written, caplog):
    path = written("site,age,ill\n" + "NA,5,0\nBW,6,1\nnull,7,0\nBW,,1\n" * 3)
    assert read_table(path, client="site").client_names == ("BW", "without a name")
    assert "column site: NA and null in 6 rows counts as missing" in caplog.text
    table = read_table(path, client="site", keep=["site"])
    assert table.client_names == ("BW", "NA", "null")
    assert [len(y) for _, y in table.clients] == [6, 3, 3]
    # An input without a value is filled all the same.
    assert table.preparation.columns[0].missing == 3


@pytest.mark.parametrize("names", [("01234", "1234"), ("70", "7E1")])
def test_names_of_clients_that_are_one_number(written, names):
    one, other = names
    path = written("site,age,ill\n" + f"{one},5,0\n{other},6,1\n{one},7,1\n" * 4)
    test = written(f"ill,site,age\n1,{one},5\n0,{one},6\n", "test.csv")
    data = csv(path, client="site", test=str(test))
    assert data.client_names == names
    assert data.client_ids.tolist() == [0, 1, 0] * 4
    assert data.test_client_ids.tolist() == [0, 0]


def test_numbers_of_clients_stay_in_their_order(written):
    path = written("site,age,ill\n" + "10,5,0\n2,6,1\n2.0,7,0\n007,7,1\n" * 3)
    assert read_table(path, client="site").client_names == ("2", "7", "10")
