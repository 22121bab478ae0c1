"""A site whose rows carry their number in the first input, in every form of data."""

import json
import shutil
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
import torch
from PIL import Image
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, random_split

from fedlocal.data.lazy.sources import Source
from fedlocal.data.pixels import IMAGENET
from fedlocal.flower.node import handlers
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.protocol.refusals import decode_refusal
from tests.support.flower.lab import Lab

PLAIN = "dataset.input_shape=[2] dataset.num_classes=2"
IMAGES = "dataset.size=1 dataset.num_classes=2"
STREAM = "dataset.stream=true"
TEXTS = f"dataset.structured=true dataset.num_classes=2 model=own model._target_={__name__}.Words"
# The settings of each form. A form that begins with "split" draws its own test set.
FORMS = {
    "table": PLAIN,
    "groups": "dataset.group=patient",
    "npz": PLAIN,
    "images": IMAGES,
    "streamed images": f"{IMAGES} {STREAM}",
    "split images": IMAGES,
    "split streamed images": f"{IMAGES} {STREAM}",
    "arrays": PLAIN,
    "split arrays": PLAIN,
    "augmented": PLAIN,
    "split augmented": PLAIN,
    "loader": PLAIN,
    "split loader": f"{PLAIN} dataset.workers=1",
    "texts": TEXTS,
    "split texts": TEXTS,
    "split files": f"{PLAIN} {STREAM}",
}


class Row(NamedTuple):
    number: int
    value: int
    label: int
    patient: int


def create_rows(numbers):
    """Return rows with random labels; two consecutive numbers belong to one patient."""
    return [Row(n, 1, int(np.random.default_rng(n).integers(2)), n // 2) for n in numbers]


class Augmented(Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        number, value, label, _ = self.rows[index]
        return torch.tensor([number, value + torch.rand(())]), label


class Files(Augmented):
    def __init__(self, rows, folder):
        super().__init__(rows)
        self.samples = [(file, 0) for file in _name_files(map(Row._make, rows), folder)]
        for (file, _), row in zip(self.samples, rows, strict=True):
            file.write_text(str(row[:2]))


class Words(nn.EmbeddingBag):
    def __init__(self, input_shape, num_outputs):
        super().__init__(256, num_outputs)


def tokenize(batch):
    tokens = [torch.tensor([*map(int, text.split())]) for text, _ in batch]
    return pad_sequence(tokens, True), torch.tensor([label for _, label in batch])


def load_form(form, folder):
    """The site's function."""
    rows = json.loads(Path(folder, "rows.json").read_text())
    kind = form.split()[-1]
    whole = Files(rows, Path(folder)) if kind == "files" else Augmented(rows)
    if kind == "texts":
        whole = [(f"{n} {value}" + " 7" * (n % 3), label) for n, value, label, _ in rows]
    sets = random_split(whole, [0.75, 0.25]) if "split" in form else [whole]
    if kind == "arrays":
        tables = [torch.tensor(rows)[getattr(one, "indices", ...)] for one in sets]
        return tuple(part for one in tables for part in (one[:, :2].float(), one[:, 2]))
    if kind in ("loader", "texts"):
        sets = [
            DataLoader(one, 8, collate_fn=tokenize if kind == "texts" else None) for one in sets
        ]
    return tuple(sets)


def _name_files(rows, folder):
    numbers = [row.number for row in rows]
    return [folder / f"{n}-{numbers[:at].count(n)}.png" for at, n in enumerate(numbers)]


def _write_images(rows, folder, is_split):
    shutil.rmtree(folder, ignore_errors=True)
    for at, (row, name) in enumerate(zip(rows, _name_files(rows, Path()), strict=True)):
        part = ("train" if at % 4 else "test") if is_split else ""
        file = folder / part / "ab"[row.label] / name
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (1, 1), (row.number, row.value, 0)).save(file)


class NumberedLab(Lab):
    """A deployment whose last site, south, is observed.

    Attributes:
        rows: The south's present rows.
        splits: The numbers of its training rows and of its test rows, for each answered request.
    """

    def __init__(self, home, monkeypatch, form="npz", names=("south",)):
        super().__init__(home, dict.fromkeys(names, 20))
        self.form = form
        self.splits = []
        self.model = "" if "texts" in form else "model=logistic"
        self.data = f"dataset=on_nodes K={len(names)} evaluate.clients=true lr=1e-3 {FORMS[form]}"
        if form == "groups":
            columns = {"day": [-256, 256], "value": [0, 9]}
            public = {"target": {"label": ["0", "1"]}, "columns": columns}
            (home / "public.json").write_text(json.dumps(public))
            self.data += f" dataset.preparation={home}/public.json"
        for name in names:
            self.write(create_rows(range(40)), name)
        answer = handlers.handle_with_node

        def observe(node, digest, request, site, *others):
            reply, kept = answer(node, digest, request, site, *others)
            if site.name == "south" and request.kind != "query" and not decode_refusal(reply):
                self._note_split(node, request.partition)
            return reply, kept

        monkeypatch.setattr(handlers, "handle_with_node", observe)

    def write(self, rows, name="south"):
        """Give a site these rows, and restart its node."""
        self.rows = rows
        folder = self.home / name
        if self.form in ("table", "groups"):
            data = self.table(name)
            table = pd.DataFrame(rows).rename(columns={"number": "day"})
            table.iloc[:, : 3 + (self.form == "groups")].to_csv(data, index=False)
        elif self.form == "npz":
            data = folder / "rows.npz"
            np.savez(data, x=np.array(rows, float)[:, :2], y=np.array(rows)[:, 2])
        elif "images" in self.form:
            data = folder / "images"
            _write_images(rows, data, "split" in self.form)
        else:
            data = folder / "loader.py:load"
            (folder / "rows.json").write_text(json.dumps(rows))
            call = f"load_form({self.form!r}, {str(folder)!r})"
            (folder / "loader.py").write_text(f"from {__name__} import *\nload = lambda: {call}")
        self.configs[name] |= {"data": str(data), "columns": ""}
        clear_node_caches()

    def _note_split(self, node, client):
        def read_numbers(examples, rows):
            first = Source(examples.x, examples.y).read(rows)[0].flatten(1)[:, 0].double()
            if "images" in self.form:
                first = 255 * (first * IMAGENET.std[0] + IMAGENET.mean[0])
            if self.form == "groups":
                first = 256 * first
            return sorted(first.round().long().tolist())

        clients = node.sim.clients
        tests = node.sim.client_test
        trained = read_numbers(clients, clients.examples(client))
        self.splits.append((trained, read_numbers(tests, tests.rows[client])))
