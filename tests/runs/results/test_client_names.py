"""`predict` finds a client by its name without the training data."""

import json
from pathlib import Path

import pandas as pd
import pytest

import fedlocal
from fedlocal.runs.results.result_files import read_client_names
from fedlocal.utils.files.run_layout import CLIENT_NAMES
from tests.released.stored import write_files
from tests.support.report.stopped_runs import PATIENTS, ROWS, stopped  # noqa: F401 - fixture


@pytest.mark.extended
def test_an_unfinished_run_knows_the_names_of_its_clients(stopped, cli, here, capsys):  # noqa: F811
    write_files(here / "files")
    stopped(*PATIENTS, "strategy=ditto", "hydra.run.dir=run")
    assert cli(*PATIENTS, "strategy=ditto", "rounds=3", "hydra.run.dir=ended").code == 0
    new, clients = pd.read_csv(ROWS), pd.read_csv("ended/clients.csv")
    Path(ROWS).unlink()
    for number, name in zip(clients.client, clients.name, strict=True):
        expected = fedlocal.predict("ended", new, number)
        pd.testing.assert_frame_equal(fedlocal.predict("run", new, name), expected)
    assert not fedlocal.predict("run", new, 1).equals(fedlocal.predict("run", new, 0))
    assert "position" not in capsys.readouterr().out
    with pytest.raises(ValueError, match=r"no client 'Bern'; .* one of the names .*Ost"):
        fedlocal.predict("run", new, "Bern")


@pytest.mark.extended
def test_a_number_that_names_another_client_is_refused(stopped, here):  # noqa: F811
    write_files(here / "files")
    new = pd.read_csv(ROWS)
    new.assign(hospital=new.hospital.factorize()[0] + 1).to_csv(ROWS, index=False)
    stopped(*PATIENTS, "strategy=ditto", "hydra.run.dir=run")
    Path(ROWS).unlink()
    with pytest.raises(ValueError, match="the client with this name is not client number 1"):
        fedlocal.predict("run", new, 1)
    assert fedlocal.predict("run", new, "1").equals(fedlocal.predict("run", new, 0))


@pytest.mark.parametrize("names", [["a"], "ab", ["a", 1]])
def test_damaged_names_are_refused(tmp_path, names):
    (tmp_path / CLIENT_NAMES).write_text(json.dumps({"format": 5, "names": names}))
    with pytest.raises(ValueError, match="does not list 2 names"):
        read_client_names(tmp_path, 2)
