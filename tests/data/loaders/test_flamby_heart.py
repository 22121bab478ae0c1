"""`dataset=flamby_heart` against FLamby's preparation, written again with pandas."""

import numpy as np
import pandas as pd
import pytest
from sklearn.model_selection import train_test_split

from fedlocal.builders.privacy_leaks import find_preprocessing_privacy_costs
from fedlocal.builders.run import build
from fedlocal.data import flamby_heart
from fedlocal.settings.compose import compose
from tests.support.real_data import find_real_data

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")


@pytest.fixture
def made_up(tmp_path):
    """Hospitals with missing values and zeros; the last has too few healthy ones to stratify."""
    rng = np.random.default_rng(0)
    for name, healthy in zip(HOSPITALS, (20, 12, 3, 2), strict=True):
        frame = pd.DataFrame(rng.integers(0, 200, (40, 14)).astype(float))
        for column, levels in {1: 2, 2: 4, 5: 2, 6: 3, 8: 2}.items():
            frame[column] = rng.integers(levels, size=40) + (column == 2)
        frame[[10, 12]] = np.nan
        frame[13] = np.where(np.arange(40) < healthy, 0, rng.integers(1, 5, 40))
        frame.loc[[30, 31], 4] = [0, np.nan]
        frame.loc[32, 6] = np.nan
        frame.to_csv(tmp_path / f"processed.{name}.data", header=False, index=False, na_rep="?")
    return tmp_path


def expected(folder, hospital):
    frame = pd.read_csv(folder / f"processed.{hospital}.data", header=None, na_values="?")
    # A copy of a file may begin with the names of the columns.
    frame = frame[frame[0] != "age"].astype(float)
    frame = frame.drop(columns=[10, 11, 12]).dropna().reset_index(drop=True)
    ill = frame.pop(13) > 0
    for column, levels in ((2, [1.0, 2.0, 3.0, 4.0]), (6, [0.0, 1.0, 2.0])):
        frame[column] = pd.Categorical(frame[column], levels)
    x = pd.get_dummies(frame, drop_first=True).astype(float)
    strata = ill if min(ill.sum(), (~ill).sum()) >= 3 else None
    parts = train_test_split(x, train_size=0.66, random_state=43, stratify=strata)
    train, test = (part.sort_index() for part in parts)
    return [((p - train.mean()) / (train.std() + 1e-9), ill[p.index]) for p in (train, test)]


def assert_as_flamby(folder):
    data = flamby_heart(folder)
    sets = (
        (data.x_train, data.y_train, data.client_ids),
        (data.x_test, data.y_test, data.test_client_ids),
    )
    for client, hospital in enumerate(HOSPITALS):
        for (x, y, ids), (inputs, ill) in zip(sets, expected(folder, hospital), strict=True):
            np.testing.assert_allclose(x[ids == client], inputs, rtol=1e-6, atol=1e-7)
            assert y[ids == client].tolist() == ill.tolist()
    return data


def test_made_up_hospitals(made_up):
    (cost,) = find_preprocessing_privacy_costs(compose("").cfg, assert_as_flamby(made_up))
    assert cost.epsilon == np.inf and cost.instead.startswith("dataset=heart_disease")


def test_the_published_files():
    data = assert_as_flamby(find_real_data("heart_disease"))
    assert data.input_shape == (13,)
    assert np.bincount(data.client_ids).tolist() == [199, 172, 30, 85]
    assert np.bincount(data.test_client_ids).tolist() == [104, 89, 16, 45]
    # No input is constant in training but not in testing, which would divide by 1e-9.
    assert data.x_test.abs().max() < 100


def test_each_hospital_is_a_client_with_its_own_test_patients(made_up):
    job = build(compose(f"dataset=flamby_heart dataset.path={made_up} evaluate.clients=true").cfg)
    assert job.simulation.clients.names == HOSPITALS
    assert job.simulation.clients.sizes.tolist() == [25] * 4


def test_bad_files_are_named(made_up):
    (made_up / "processed.va.data").write_text("40,1,1,140,?,0,2,150,0,2.3,3,0,6,1\n" * 9)
    with pytest.raises(ValueError, match="va has 0 patients without missing values"):
        flamby_heart(made_up)
    with pytest.raises(FileNotFoundError, match=r"flamby_heart: no file .*processed\.cleveland"):
        flamby_heart(made_up / "other")


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_a_file_that_a_spreadsheet_has_saved_gives_the_same_patients(made_up, separator):
    before, file = flamby_heart(made_up), made_up / "processed.va.data"
    lines = [f"{line}," for line in file.read_text().splitlines()]
    file.write_text("\n".join([*lines[:5], "  ", "," * 14, *lines[5:]]).replace(",", separator))
    assert flamby_heart(made_up).x_train.equal(before.x_train)
