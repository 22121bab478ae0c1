"""Every dataset that can name clients decides the partition and K, and joins equal names."""

import json
from pathlib import Path
from unicodedata import normalize

import numpy as np
import pytest
from PIL import Image

from fedlocal.builders.run import build
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.errors import ConfigError

pytestmark = pytest.mark.extended

# Five spellings of four names, with 24 examples each.
NAMES = ["Bern", "Chur", "Sion", "Zürich A", normalize("NFD", "Zürich\xa0A")]
COUNT = 24
OWNERS = [name for name in NAMES for _ in range(COUNT)]
X = np.random.default_rng(0).normal(size=(len(OWNERS), 2))
Y = np.arange(len(OWNERS)) % 2
SMALL = "model.layers=1 model.width=8"


def rows(owner=None):
    kept = (at for at, name in enumerate(OWNERS) if owner in (None, name))
    return [(*X[at], OWNERS[at], Y[at]) for at in kept]


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text, encoding="utf-8")


def table():
    write("data", "a,b,site,label\n" + "".join(f"{a},{b},{n},{y}\n" for a, b, n, y in rows()))
    return "dataset=csv dataset.client=site dataset.test_fraction=0 model=logistic"


def tables():
    for name in NAMES:
        lines = "".join(f"{a},{b},{y}\n" for a, b, _, y in rows(name))
        write(f"data/{name}.csv", f"a,b,label\n{lines}")
    return "dataset=csv dataset.test_fraction=0 model=logistic"


def npz():
    with open("data", "wb") as file:
        np.savez(file, x_train=X, y_train=Y, client_ids=OWNERS)
    return "dataset=npz model=logistic"


def huggingface(encoded=False):
    datasets = pytest.importorskip("datasets")
    made = datasets.Dataset.from_dict({"x": X.tolist(), "label": Y, "site": OWNERS})
    (made.class_encode_column("site") if encoded else made).save_to_disk("data")
    return "dataset=huggingface dataset.client=site dataset.test_fraction=0 model=logistic"


def huggingface_class_label():
    return huggingface(encoded=True)


def imagefolder():
    for at, name in enumerate(OWNERS):
        Path("data", name, "xy"[at % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (2, 2), (at, 0, 0)).save(f"data/{name}/{'xy'[at % 2]}/{at}.png")
    settings = "dataset.clients=true dataset.size=2 dataset.test_fraction=0"
    return f"dataset=imagefolder {settings} model=logistic"


def leaf():
    users = {name: {"x": X[:COUNT].tolist(), "y": Y[:COUNT].tolist()} for name in NAMES}
    content = {"users": NAMES, "num_samples": [COUNT] * len(NAMES), "user_data": users}
    for split in ("train", "test"):
        write(f"data/{split}/a.json", json.dumps(content))
    return "dataset=leaf model=logistic"


def instructions():
    transformers, tokenizers = map(pytest.importorskip, ("transformers", "tokenizers"))
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "a": 1, "b": 2}, "?"))
    core.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    made = transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<end>")
    made.save_pretrained("tokenizer")
    lines = (json.dumps({"instruction": "a", "output": "b", "site": name}) for name in OWNERS)
    write("data", "\n".join(lines))
    settings = "dataset.client=site dataset.tokenizer=tokenizer dataset.context=16"
    return f"dataset=instructions {settings} dataset.test_fraction=0 {SMALL}"


def text(names=NAMES, dataset="text"):
    write("data", "".join(f"{name}:\n{'ab' * COUNT}a\n\n" for name in names))
    return f"dataset={dataset} dataset.sequence_length=2 dataset.stride=2 dataset.test_fraction=0"


def tiny_shakespeare():
    return text([*NAMES[:3], "ROMEO", "ROMEO"], "tiny_shakespeare")


def tokens():
    Path("data").mkdir()
    for name in NAMES:
        (np.arange(2 * COUNT + 1) % 7).astype("<u2").tofile(f"data/{name}.bin")
    return f"dataset=tokens dataset.context=2 dataset.test_fraction=0 {SMALL}"


def heart_disease():
    for name, count in (("cleveland", 1), ("hungarian", 1), ("switzerland", 1), ("va", 2)):
        lines = (f"{40 + k},1,1,140,?,0,2,150,0,2.3,3,0,6,{k % 2}\n" for k in range(count * COUNT))
        write(f"data/processed.{name}.data", "".join(lines))
    return "dataset=heart_disease dataset.test_fraction=0"


LOADERS = [
    *(table, tables, npz, huggingface, huggingface_class_label, imagefolder, leaf),
    *(instructions, text, tiny_shakespeare, tokens, heart_disease),
]
MIXED = "to use them, set partition=natural and K=4"
# Each has the partition, the number of clients and the warning that it leads to.
SETTINGS = {
    "partition=iid": ("iid", 4, MIXED),
    "partition=dirichlet partition.alpha=9 K=5": ("dirichlet", 5, MIXED),
    "K=2": ("natural", 2, "K=2 merges the 4 clients of"),
}


def split_of(line):
    composed = compose(line)
    job = build(composed.cfg)
    return build_run_metadata(composed)["choices"]["partition"], sorted(map(len, job.partition))


@pytest.mark.each_value
@pytest.mark.parametrize("given", SETTINGS)
@pytest.mark.parametrize("loader", LOADERS)
def test_named_clients_decide_and_other_settings_warn(loader, given, here, caplog):
    line = f"{loader()} dataset.path=data"
    scheme, sizes = split_of(line)
    assert (scheme, sizes[:3], len(sizes)) == ("natural", [COUNT] * 3, 4)
    assert sizes[3] >= 2 * COUNT and "K=" not in caplog.text
    scheme, count, warning = SETTINGS[given]
    caplog.clear()
    found, sizes = split_of(f"{line} {given}")
    assert (found, len(sizes)) == (scheme, count) and warning in caplog.text
    caplog.clear()
    if loader in (npz, imagefolder):
        assert split_of(f"{line} K=5")[0] == "dirichlet" and MIXED in caplog.text
    else:
        # These choose partition=natural by a setting or by default.
        with pytest.raises(ConfigError, match="K=4 gives each id a client"):
            split_of(f"{line} K=5")
