"""Small Hugging Face datasets and repositories, and the marks of their tests."""

from importlib.util import find_spec

import pytest

from fedlocal.data import huggingface

pytestmark = [
    pytest.mark.extended,
    # pyarrow warns of what `datasets` calls.
    pytest.mark.filterwarnings("ignore::FutureWarning"),
    # Not imported here: it takes seconds, in every process that collects the tests.
    pytest.mark.skipif(find_spec("datasets") is None, reason="an extra: fedlocal[flwr-datasets]"),
]


def table(classes="", **values):
    """Return a data set of these columns, the named one as a ClassLabel of three classes."""
    import datasets

    given = datasets.Dataset.from_dict(values)
    label = datasets.ClassLabel(names=["a", "b", "c"])
    return given.cast_column(classes, label) if classes else given


def saved(folder, **splits):
    import datasets

    one = splits.get("all")
    (one or datasets.DatasetDict(splits)).save_to_disk(folder)
    return folder


REPO, NEW, OLD = "org/numbers", "a" * 40, "1234567" + "b" * 33
CARD = """---
configs:
- {config_name: small, data_files: [{split: train, path: small/train-*}]}
- {config_name: large, data_files: [{split: train, path: large/train-*}]}
---
"""


def write(folder, first, splits=("train", "test"), part="data"):
    """Write splits whose inputs count from `first`, `first + 10` and so on."""
    (folder / part).mkdir(parents=True)
    for place, split in enumerate(splits):
        values = [first + 10.0 * place + i for i in range(4)]
        rows = table("label", a=values, site=[*"uvuv"], label=[0, 1, 2, 0])
        rows.to_parquet(folder / part / f"{split}-00000-of-00001.parquet")
    return folder


def first_input(**options):
    return float(huggingface(repo=REPO, client="site", test_fraction=0, **options).x_train[0])
