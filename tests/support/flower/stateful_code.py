"""A user's files that keep state in their modules, and fail or report on request."""

import json
from pathlib import Path

# The weights depend on the tags of earlier jobs, unless the file is imported anew.
MODELS = """
import torch
from torch import nn

torch.manual_seed(7)
OFFSET = torch.randn(())
tags = set()


def build(input_shape, num_classes, tag):
    tags.add(tag)
    layers = nn.Linear(input_shape[0], 8), nn.BatchNorm1d(8), nn.Linear(8, num_classes)
    with torch.no_grad():
        layers[0].bias += OFFSET * len(tags)
    return nn.Sequential(*layers)
"""

METHODS = """
import json, os, random, sys, time, weakref
import numpy as np
import torch
import fedlocal
from fedlocal.utils.run_warnings import warn

THREADS = torch.get_num_threads()
TABLE = torch.zeros(3)
# Another package keeps a weak reference to the table of every import.
vars(json).setdefault("tables", []).append(weakref.ref(TABLE))


class Mine(fedlocal.Method):
    def __init__(self, act: str = "", **others):
        super().__init__(**others)
        self.act = act

    def train(self, client, message):
        if self.act.endswith("_once") and client.round == 2 and not os.path.exists(self.act):
            open(self.act, "w").close()
            if self.act == "die_once":
                os._exit(1)
            raise MemoryError("no room")
        if self.act == "fill" and client.round == 2 and not os.path.exists("freed"):
            raise OSError(28, "No space left on device")
        if self.act == "die":
            sys.exit(1) if "ray" not in sys.modules else os._exit(1)
        if self.act == "hang" and client.id == 0:
            time.sleep(600)
        if self.act == "warn":
            warn("a warning of the node")
        if self.act == "import":
            import late
        return super().train(client, message)

    def aggregate(self, server, replies):
        if self.act == "raise":
            raise LookupError("no tea")
        if self.act == "track":
            import wandb

            assert wandb.run is None or wandb.run.name == "own", wandb.run.name
            report(open_run=wandb.run is not None)
            wandb.init(mode="disabled", name="own")
        if self.act == "report":
            report(
                directory=os.getcwd(),
                share=os.environ.get("FEDLOCAL_MEMORY_SHARE"),
                tables=sum(table() is not None for table in json.tables),
            )
        if self.act == "threads":
            report(threads=THREADS)
            torch.set_num_threads(THREADS + 1)
        super().aggregate(server, replies)


def report(**facts):
    with open(os.path.join(os.path.dirname(__file__), "facts.jsonl"), "a") as file:
        print(json.dumps(facts), file=file)
"""

SINGLE_USE = """
import json

assert not hasattr(json, "taken"), "the name is taken"
json.taken = True
"""


def write_stateful_code(folder: Path) -> None:
    (folder / "nets.py").write_text(MODELS)
    (folder / "mine.py").write_text(METHODS)


def read_facts(folder: Path) -> list[dict]:
    return [*map(json.loads, (folder / "facts.jsonl").read_text().splitlines())]


def read_summaries(sweep: Path) -> list[dict]:
    """Return the summaries of a sweep's finished jobs, in order."""
    paths = sorted(sweep.glob("*/summary.json"), key=lambda path: int(path.parent.name))
    return [json.loads(path.read_text()) for path in paths]


def read_hashes(sweep: Path) -> list[str]:
    return [summary["params_sha256"] for summary in read_summaries(sweep)]
