"""`fedlocal-app` writes an app that runs, and runs apps by their pyproject.toml."""

import sys

import pytest

from fedlocal.flower.user_app.app_command import main

FOREIGN = """
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
client, server = ClientApp(), ServerApp()

@server.main()
def main(grid, context):
    print(len(list(grid.get_node_ids())), context.run_config)
"""
PYPROJECT = """
[tool.flwr.app.components]
serverapp = "foreign_app:server"
clientapp = "foreign_app:client"
[tool.flwr.app.config]
lr = 0.1
data.name = "a"
"""


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    return tmp_path


@pytest.mark.smoke
def test_a_new_app_runs(here, capfd, caplog):
    main(["new", "fresh-app"])
    assert "fedlocal-app run fresh-app" in capfd.readouterr().out
    # `flwr run` looks for such lines without running the file.
    apps = (here / "fresh-app/fresh_app/apps.py").read_text()
    assert "\nserver = " in apps and "\nclient = " in apps
    main(["run", "fresh-app", "--nodes", "3", "--set", "rounds=2", "--set", "epochs=1"])
    assert "[ROUND 2/2]" in caplog.text and "'accuracy'" in caplog.text


def test_any_app_runs_with_its_settings(here, capsys):
    (here / "pyproject.toml").write_text(PYPROJECT)
    (here / "foreign_app.py").write_text(FOREIGN)
    main(["run", ".", "--nodes", "4", "--set", "data.name=b"])
    assert "4 {'lr': 0.1, 'data.name': 'b'}" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["new", "1st"], "must be that of a Python package, got '1st'"),
        (["new", "class"], "must be that of a Python package, got 'class'"),
        (["new", "None"], "must be that of a Python package, got 'None'"),
        (
            ["new", "types"],
            "types would shadow the package types, which the app needs; try my_types",
        ),
        (
            ["new", "torch"],
            "torch would shadow the package torch, which the app needs; try my_torch",
        ),
        (["new", "a\nb\x1b"], r"got 'a\nb\x1b'"),
        (["run", "nowhere"], "there is no nowhere/pyproject.toml"),
        (["run", ".", "--set", "foo=1"], "the app has no setting foo; it has lr, data.name"),
        (["run", ".", "--set", "lr=a b"], "lr must have the same type as its default 0.1, got a b"),
    ],
)
def test_mistakes_are_one_line(here, capsys, arguments, words):
    (here / "pyproject.toml").write_text(PYPROJECT)
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    line = capsys.readouterr().err
    assert (
        ended.value.code == 2
        and line.count("\n") == 1
        and words in line.replace("nowhere\\", "nowhere/")
    )
    assert {path.name for path in here.iterdir()} == {"pyproject.toml"}
