"""Seconds and results of Flower's own examples in one process and on Flower's simulation engine.

    python benchmarks/flower_examples.py flower/examples

needs the packages that the examples import. No example is changed: see flower_stand_ins.py for the
data and flower_same_draws.py for the random draws.
"""

import argparse
import json
import shutil
import sys
import time
import tomllib
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import DEVNULL, STDOUT, Popen
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import tomli_w
from flower_same_draws import FOLDER
from flower_stand_ins import environment, write_all

from fedlocal.flower.host.isolation import build_isolated_env

IN_PROCESS = "from fedlocal.flower.user_app.app_command import main; main()"
ENGINE = """\
import sys
from pathlib import Path
from fedlocal.flower.engine.engine import Engine, run_app
run_app(Path(sys.argv[2]), Engine(int(sys.argv[4])))
"""

# The file of the apps that run: `flwr run` looks for the names without running it.
APPS = """\
from flower_same_draws import SameClient, SameServer
from {serverapp} as server_app
from {clientapp} as client_app

server = SameServer(server_app)
client = SameClient(client_app)
"""


@dataclass(frozen=True)
class Example:
    """An example and how it runs here.

    Attributes:
        kind: Which of Flower's interfaces it uses.
        nodes: Number of clients.
        settings: Changes of its run configuration.
        folder: Folder of its pyproject.toml, if it is below that of the example.
    """

    kind: str = "message API"
    nodes: int = 10
    settings: dict[str, Any] = field(default_factory=dict)
    folder: str = ""


EXAMPLES = {
    "quickstart-numpy": Example(),
    "quickstart-pytorch": Example(),
    "quickstart-pytorch-lightning": Example(nodes=4),
    "quickstart-sklearn": Example(settings={"num-server-rounds": 5}),
    "quickstart-xgboost": Example(),
    "quickstart-pandas": Example("queries"),
    "federated-kaplan-meier-fitter": Example("queries", nodes=2),
    "federated-vae": Example(),
    "fl-tabular": Example(),
    "opacus": Example(),
    "xgboost-comprehensive": Example(),
    "vertical-fl": Example("own loop, client state", 3, {"num-server-rounds": 50}),
    "flower-simulation-step-by-step-pytorch": Example(
        "`client_fn`, `server_fn`", 2, folder="my-awesome-app"
    ),
    "flower-secure-aggregation": Example(
        "`client_fn`, SecAgg+", 5, {"is-demo": False, "fraction-evaluate": 1.0}
    ),
    "fl-dp-sa": Example(
        "`client_fn`, SecAgg+, mods", 4, {"num-shares": 3, "reconstruction-threshold": 2}
    ),
}


@dataclass(frozen=True)
class Outcome:
    """Cost and messages of one run.

    Attributes:
        seconds: Wall time of the whole command.
        cpu: CPU seconds of all its processes.
        messages: For each client, digest and norm of what it received and sent.
        failed: The end of the log if the run failed.
    """

    seconds: float
    cpu: float
    messages: dict[str, list[list[str]]]
    failed: str = ""


def prepare(folder: Path, example: Example) -> None:
    """Surround the apps in a copy of the example, and set its run configuration."""
    file = folder / "pyproject.toml"
    project = tomllib.loads(file.read_text(encoding="utf-8"))
    app = project["tool"]["flwr"]["app"]
    parts = app["components"]
    text = APPS.format(**{kind: parts[kind].replace(":", " import ") for kind in parts})
    (folder / "same_apps.py").write_text(text, encoding="utf-8")
    app["components"] = {"serverapp": "same_apps:server", "clientapp": "same_apps:client"}
    app["config"] |= example.settings
    file.write_text(tomli_w.dumps(project), encoding="utf-8")


def run(code: str, folder: Path, nodes: int, env: dict[str, str]) -> Outcome:
    """Run the app of a folder by a program; its files go to a folder beside it."""
    with TemporaryDirectory() as messages, TemporaryDirectory() as work:
        command = [sys.executable, "-c", code, "run", str(folder), "--nodes", str(nodes)]
        log, began = Path(work, "log"), time.perf_counter()
        with open(log, "w", encoding="utf-8") as out:
            options = {"stdin": DEVNULL, "stdout": out, "stderr": STDOUT, "cwd": work}
            process = Popen(command, env=env | {FOLDER: messages}, **options)
            cpu = cpu_seconds(process)
        seconds = time.perf_counter() - began
        found = {
            file.name: [line.split() for line in file.read_text(encoding="utf-8").splitlines()]
            for file in Path(messages).iterdir()
        }
        text = log.read_text(encoding="utf-8", errors="replace")
        return Outcome(seconds, cpu, found, text[-3000:] if process.returncode else "")


def cpu_seconds(process: Popen[Any]) -> float:
    """Wait for a process; return the CPU seconds of it and of all that it started.

    They are read ten times a second, so that the last moment of each process is missing.
    """
    root, used = psutil.Process(process.pid), {}
    while process.poll() is None:
        with suppress(psutil.Error):
            for one in [root, *root.children(recursive=True)]:
                with suppress(psutil.Error):
                    times = one.cpu_times()
                    used[one.pid] = times.user + times.system
        time.sleep(0.1)
    return sum(used.values())


def compare(one: Outcome, other: Outcome) -> str:
    """Say whether the clients of two runs received and sent the same numbers."""
    if one.failed or other.failed:
        return "failed"
    if one.messages == other.messages:
        return "equal to the bit"
    # Compare the messages that both runs have.
    norms = [
        (float(a), float(b))
        for client in one.messages.keys() & other.messages.keys()
        for mine, theirs in zip(one.messages[client], other.messages[client], strict=False)
        for a, b in zip(mine[1::2], theirs[1::2], strict=True)
    ]
    apart = max((abs(a - b) / max(a, b, 1e-30) for a, b in norms), default=0.0)
    counts = [sum(map(len, run.messages.values())) for run in (one, other)]
    if apart < 1e-5 and counts[0] == counts[1]:
        return f"equal to {apart:.0e}"
    return f"norms differ by up to {apart:.0%}; {counts[0]} and {counts[1]} messages"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("examples", type=Path, help="folder examples/ of Flower's repository")
    parser.add_argument("--keep", type=Path, help="folder for the clients' messages, as JSON")
    parser.add_argument("--only", nargs="+", default=list(EXAMPLES), metavar="NAME")
    options = parser.parse_args()
    with TemporaryDirectory(prefix="examples") as base:
        home = Path(base)
        write_all(home)
        env = build_isolated_env(home) | environment(home)
        env |= {"OMP_NUM_THREADS": "1", "WANDB_MODE": "disabled", "CUDA_VISIBLE_DEVICES": ""}
        print("| example | interface | clients | in process | engine | messages |", flush=True)
        print("|---|---|---|---|---|---|", flush=True)
        for name in options.only:
            example, folder = EXAMPLES[name], home / name
            shutil.copytree(options.examples / name / example.folder, folder)
            prepare(folder, example)
            runs = [run(code, folder, example.nodes, env) for code in (IN_PROCESS, ENGINE)]
            cells = [f"{one.seconds:.0f} s ({one.cpu:.0f} s)" for one in runs]
            print(
                f"| {name} | {example.kind} | {example.nodes} | {' | '.join(cells)}"
                f" | {compare(*runs)} |",
                flush=True,
            )
            if options.keep:
                text = json.dumps([one.messages for one in runs])
                (options.keep / f"{name}.json").write_text(text, encoding="utf-8")
            for one in runs:
                if one.failed:
                    print(one.failed, file=sys.stderr)


if __name__ == "__main__":
    main()
