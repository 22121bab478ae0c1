"""Named sites with tables of their own, on an in-process grid where nodes come and go."""

import json
import re
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
from safetensors.torch import load_file

from fedlocal import read_rows
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.deploy.folders import create_deployment
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.membership import (
    admit_sites,
    create_site_with_join_request,
    install_trusted_roster,
)
from fedlocal.flower.host.flower_internals import SUPERLINK_NODE_ID
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.server_app import app as server_app
from fedlocal.flower.user_app.inprocess import InProcessGrid, create_context
from tests.support.data.descriptions import describe_table

ROWS = {"north": 40, "south": 30, "west": 20}
NAMES = [*ROWS]
ADAPTED = "model=own model._target_=tests.support.problems.adapted.classifier"
# The content of every table that a lab has begun with.
FIRST_TABLES = set[bytes]()


def write_table(path: Path, rows: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.normal(50, 9, rows), "dose": rng.normal(1, 0.3, rows)})
    table["outcome"] = np.where(table["age"] + rng.normal(0, 5, rows) > 50, "ill", "well")
    table.to_csv(path, index=False)


@cache
def describe_tables(sizes: tuple[tuple[str, int], ...]) -> tuple[dict[str, bytes], str]:
    """Return the content of each site's table, and of their shared columns.json."""
    with TemporaryDirectory() as folder:
        file, tables, descriptions = Path(folder, "train.csv"), {}, {}
        for seed, (name, rows) in enumerate(sizes):
            write_table(file, rows, seed)
            tables[name], descriptions[name] = file.read_bytes(), describe_table(file, "outcome")
    FIRST_TABLES.update(tables.values())
    return tables, build_shared_preprocessing(descriptions).to_json()


class Lab:
    """A deployment whose ServerApp can be run several times.

    Attributes:
        down: Names of the sites that are not connected.
        events: By a number of completed rounds, a function that is called once they are completed.
        waiting: Called whenever the server looks for its nodes.
        assigned: Names of the sites in the order in which the server assigns partitions.
        carry: Returns the messages that arrive in place of a sent one.
        messages: Every message so far, in both directions.
    """

    def __init__(self, home: Path, sizes: dict[str, int] = ROWS) -> None:
        self.names, self.app = [*sizes], client_app
        self.home, self.folder = home, home / "runs" / "first"
        self.down, self.events, self.waiting, self.messages = set(), {}, lambda: None, []
        self.assigned, self.model = self.names, "model=mlp model.hidden=[3]"
        self.carry = lambda message: (message,)
        tables, columns = describe_tables((*sizes.items(),))
        for name, content in tables.items():
            (home / name).mkdir(parents=True)
            self.table(name).write_bytes(content)
        (home / "columns.json").write_text(columns)
        self.configs = {
            name: {
                "data": str(self.table(name)),
                "columns": str(home / "columns.json"),
                "state": str(home / name / "state"),
                "site-name": name,
                "site-folder": str(home / name),
            }
            for name in self.names
        }
        self.data = f"dataset=on_nodes dataset.columns={home}/columns.json K={len(sizes)}"

    def table(self, name: str) -> Path:
        return self.home / name / "train.csv"

    def model_at(self, name: str) -> Path:
        return self.home / name / "models" / self.folder.name

    def replace_data(self, name: str, rows: int, seed: int = 9) -> None:
        """Give a site other rows, and restart its node."""
        write_table(self.table(name), rows, seed)
        clear_node_caches()

    def pin_keys(self) -> None:
        """Let each site make its key and pin the roster."""
        superlink = self.home / "deployment/superlink"
        create_deployment(superlink.parent, ["127.0.0.1"], None, 8000, 1)
        for name in self.names:
            create_site_with_join_request(self.home / name, name)
        admit_sites(superlink, [self.home / name / "request.json" for name in self.names])
        for name in self.names:
            install_trusted_roster(self.home / name, superlink / "roster.json")
            self.configs[name] |= load_node_settings(self.home / name).node_config

    def use_only(self, *names: str) -> None:
        """Leave the other sites out of all runs; each site takes its time to build a run."""
        self.names = self.assigned = [*names]
        self.configs = {name: self.configs[name] for name in names}
        self.data = re.sub(r"\bK=\d+", f"K={len(names)}", self.data)

    def share_data(self, data: str) -> None:
        """Use a dataset that all machines have, in place of the sites' tables."""
        self.data = data
        for config in self.configs.values():
            del config["data"], config["columns"]

    def simulate_clients(self) -> None:
        """Give each site one client of a shared dataset, so that all sites share one built run."""
        self.share_data(f"dataset=synthetic K={len(self.names)} evaluate.clients=false")

    def run(self, overrides: str = "", runtime: str = "runtime=flower") -> None:
        common = f"H=2 rounds=6 batch_size=8 dtype=float64 {self.model}"
        line = f"{self.data} {common} strategy=fedavg {runtime} {overrides}"
        config = {"overrides": line, "folder": str(self.folder), "sites": " ".join(self.assigned)}
        grid = InProcessGrid(
            self.app, len(self.names), config, [*self.configs.values()], self._carry
        )
        self.grid, nodes = grid, grid.get_node_ids()

        def connected() -> list[int]:
            self.waiting()
            self.events.pop(self.rounds_done(), lambda: None)()
            return [
                node for node, name in zip(nodes, self.names, strict=True) if name not in self.down
            ]

        grid.get_node_ids = connected
        with grid.use_run_identity():
            server_app(grid, create_context(grid.run.run_id, SUPERLINK_NODE_ID, {}, config))

    def _carry(self, message):
        self.messages.append(message)
        return self.carry(message)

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
