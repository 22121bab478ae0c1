"""Three named sites with tables of their own, on an in-process grid where nodes come and go."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
from safetensors.torch import load_file

from fedlocal.data.tables.machines.description import describe
from fedlocal.data.tables.machines.joining import join
from fedlocal.flower import handlers
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.inprocess import InProcessGrid
from fedlocal.flower.inprocess_node import new_context
from fedlocal.flower.server_app import app as server_app
from fedlocal.flower.wire_numbers import SUPERLINK_NODE_ID
from fedlocal.report.runs import read_rows

ROWS = {"north": 40, "south": 30, "west": 20}
NAMES = [*ROWS]


def write_table(path: Path, rows: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.normal(50, 9, rows), "dose": rng.normal(1, 0.3, rows)})
    table["outcome"] = np.where(table["age"] + rng.normal(0, 5, rows) > 50, "ill", "well")
    table.to_csv(path, index=False)


class Lab:
    """A deployment whose ServerApp can be run several times.

    Attributes:
        down: Names of the sites that are not connected.
        events: By a number of completed rounds, a function that is called once they are completed.
        waiting: Called whenever the server looks for its nodes.
        messages: Every message so far, in both directions.
    """

    def __init__(self, home: Path) -> None:
        self.home, self.folder = home, home / "runs" / "first"
        self.down, self.events, self.waiting, self.messages = set(), {}, lambda: None, []
        for seed, (name, rows) in enumerate(ROWS.items()):
            (home / name).mkdir(parents=True)
            write_table(self.table(name), rows, seed)
        columns = join({name: describe(self.table(name), "outcome") for name in NAMES})
        (home / "columns.json").write_text(columns.to_json())
        self.configs = {
            name: {
                "data": str(self.table(name)),
                "columns": str(home / "columns.json"),
                "state": str(home / name / "state"),
                "site-name": name,
                "site-folder": str(home / name),
            }
            for name in NAMES
        }
        self.data = f"dataset=on_nodes dataset.columns={home}/columns.json K=3"

    def table(self, name: str) -> Path:
        return self.home / name / "train.csv"

    def model_at(self, name: str) -> Path:
        return self.home / name / "models" / self.folder.name

    def replace_data(self, name: str, rows: int, seed: int = 9) -> None:
        """Give a site other rows, and restart its node."""
        write_table(self.table(name), rows, seed)
        handlers._job.cache_clear()
        handlers._node.cache_clear()

    def run(self, overrides: str = "", runtime: str = "runtime=flower") -> None:
        common = "H=2 rounds=6 batch_size=8 dtype=float64 model=mlp model.hidden=[3]"
        line = f"{self.data} {common} strategy=fedavg {runtime} {overrides}"
        config = {"overrides": line, "folder": str(self.folder), "sites": " ".join(NAMES)}
        grid = InProcessGrid(client_app, 3, config, [*self.configs.values()], self._carry)
        nodes = grid.get_node_ids()

        def connected() -> list[int]:
            self.waiting()
            self.events.pop(self.rounds_done(), lambda: None)()
            return [node for node, name in zip(nodes, NAMES, strict=True) if name not in self.down]

        grid.get_node_ids = connected
        with grid.running():
            server_app(grid, new_context(grid.run.run_id, SUPERLINK_NODE_ID, {}, config))

    def _carry(self, message):
        self.messages.append(message)
        return (message,)

    def rounds_done(self) -> int:
        file = self.folder / "metrics.csv"
        return max(0, len(file.read_text().splitlines()) - 1) if file.exists() else 0

    def answered(self) -> list[int]:
        return [row["answered"] for row in read_rows(self.folder)]

    def summary(self) -> dict:
        return json.loads((self.folder / "summary.json").read_text())

    def weights(self) -> dict:
        tensors = load_file(self.folder / "model.safetensors")
        return {name: tensor.tolist() for name, tensor in tensors.items()}

    def undisturbed(self, overrides: str = "") -> dict:
        """Return the weights of the same run without any fault."""
        other = Lab(self.home / "undisturbed")
        other.run(overrides)
        return other.weights()
