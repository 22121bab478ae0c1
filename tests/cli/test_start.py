"""What a command imports before it has work to do: nobody waits for torch to read a help."""

import sys
from pathlib import Path

import pytest

from fedlocal import read_rows
from tests.support.report.folders import run_folder

pytestmark = pytest.mark.integration

HEAVY = {
    "torch",
    "torchvision",
    "flwr",
    "ray",
    "wandb",
    "mlflow",
    "sklearn",
    "matplotlib",
    "pandas",
}
# numpy and rich are light beside these, yet no help needs them.
LIGHT = {"numpy", "rich"}
ENTRY = """
import atexit, sys
from importlib import import_module
names = lambda: {name.partition(".")[0] for name in sys.modules}
atexit.register(lambda: print("imported:", *names(), file=sys.stderr))
module = import_module(sys.argv[1])
del sys.argv[0]
getattr(module, "main", lambda: None)()
"""


@pytest.fixture
def imported(shell):
    """Names of the packages that a command has imported by its end, and its exit code."""

    def after(*command: str, **env: str) -> tuple[set[str], int]:
        outcome = shell("-c", ENTRY, *command, command=Path(sys.executable).name, **env)
        assert outcome.err.splitlines()[-1].startswith("imported: "), outcome
        return set(outcome.err.splitlines()[-1].split()[1:]), outcome.code

    return after


def test_the_package_alone(imported):
    names, _ = imported("fedlocal")
    assert "fedlocal" in names and not names & (HEAVY | LIGHT | {"hydra", "strategies"})


# Lines that have no work to do, and their exit codes.
TELLING = [
    ("fedlocal.cli.main --help", 0),
    ("fedlocal.cli.main --cfg job", 0),
    ("fedlocal.cli.main --cfg job --resolve strategy=adacomm H=3", 0),
    ("fedlocal.report.command --help", 0),
    ("fedlocal.cli.cite --help", 0),
    ("fedlocal.cli.cite vrl_sgd", 0),
    ("fedlocal.flower.deploy.command --help", 0),
    ("fedlocal.cli.main nonsense=1", 2),
    ("fedlocal.cli.main strategy=fedlocal", 2),
    ("fedlocal.cli.main K=[", 2),
]
# Runs them one after another, and says what is imported after each.
EACH = """
import sys
from importlib import import_module
for line in sys.argv[1:]:
    module, *sys.argv[1:] = line.split()
    try:
        import_module(module).main()
        code = 0
    except SystemExit as stop:
        code = stop.code or 0
    names = {name.partition(".")[0] for name in sys.modules}
    print("imported:", code, *names, file=sys.stderr)
"""


def test_what_only_tells_something(shell):
    lines = [line for line, _ in TELLING]
    outcome = shell("-c", EACH, *lines, command=Path(sys.executable).name)
    told = [line.split()[1:] for line in outcome.err.splitlines() if line.startswith("imported: ")]
    assert [int(code) for code, *_ in told] == [code for _, code in TELLING], outcome
    for line, (_, *names) in zip(lines, told, strict=True):
        assert not set(names) & (HEAVY | LIGHT), line


def test_completion(imported):
    line = "fedlocal strategy=vrl"
    names, code = imported(
        "fedlocal.cli.main", "-sc", "query=bash", COMP_LINE=line, COMP_POINT=str(len(line))
    )
    assert code == 0
    assert not names & (HEAVY | LIGHT)


def test_report_draws_without_torch(imported, here):
    run_folder(here / "run")
    names, code = imported("fedlocal.report.command", "run")
    assert code == 0
    assert "matplotlib" in names and not names & {"torch", "flwr", "wandb", "sklearn"}


def test_defaults_finish_and_a_pipe_gets_plain_text(shell, here):
    outcome = shell("-c", ENTRY, "fedlocal.cli.main", command=Path(sys.executable).name)
    assert outcome.code == 0
    assert all(c.isprintable() or c == "\n" for c in outcome.out)
    (folder,) = {path.parent for path in here.rglob("summary.json")}
    rows = read_rows(folder)
    assert len(rows) == 100 and rows[-1]["local_steps"] == 1000
    assert rows[-1]["test_accuracy"] > 0.8
    assert [p.name for p in here.iterdir()] == ["outputs"]
    # A busy machine also gets an estimate of the duration.
    (line,) = [one for one in outcome.err.splitlines() if "rounds take about" not in one]
    names = {*line.split()}
    assert "matplotlib" in names and not names & {"pandas", "sklearn", "flwr", "wandb"}
