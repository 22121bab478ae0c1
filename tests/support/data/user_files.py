"""A small valid file or folder of every kind that a user may give, and what reads it."""

import gzip
import io
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from fedlocal import data, read_runs
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.report.command import main
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.webpage.charts import build_graph_charts, build_partition_charts
from fedlocal.slots.mixing import as_graph, check_graph
from partitions import Partition
from tests.support.report.folders import run_folder

ROWS = np.arange(12)
LABELS = ROWS % 3
WNIDS = ("n01", "n02")


class Kind(NamedTuple):
    """Writes valid files into a folder, and reads what is there."""

    write: Callable[[Path], Any]
    read: Callable[[Path], Any]


def arrays(path: Path, **values: Any) -> None:
    np.savez_compressed(path, **values)


def examples(folder: Path) -> None:
    x = np.random.default_rng(0).normal(size=(12, 4)).astype(np.float32)
    arrays(folder / "d.npz", x_train=x, y_train=LABELS, x_test=x, y_test=LABELS, client_ids=LABELS)


def text(name: str, content: str, packed: bool = False) -> Callable[[Path], Any]:
    content_bytes = content.encode()
    given = gzip.compress(content_bytes, mtime=0) if packed else content_bytes
    return lambda folder: (folder / name).write_bytes(given)


def idx(folder: Path) -> None:
    (folder / "MNIST/raw").mkdir(parents=True)
    for part in ("train", "t10k"):
        images = b"\0\0\x08\x03" + np.array([3, 4, 4], ">u4").tobytes() + bytes(range(48))
        labels = b"\0\0\x08\x01" + np.array([3], ">u4").tobytes() + bytes(range(3))
        (folder / f"MNIST/raw/{part}-images-idx3-ubyte").write_bytes(images)
        (folder / f"MNIST/raw/{part}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(labels))


def pictures(folder: Path, ending: str = "png") -> None:
    for name in WNIDS:
        (folder / name).mkdir(parents=True)
        for number in range(2):
            pixels = np.random.default_rng(number).integers(0, 256, (6, 6, 3), np.uint8)
            Image.fromarray(pixels).save(folder / name / f"{number}.{ending}")


def formats(folder: Path) -> None:
    for ending in ("png", "jpg", "bmp", "ppm", "tif", "webp"):
        pictures(folder / ending, ending)


def wordnet(folder: Path) -> None:
    pictures(folder / "train", "jpeg")
    pictures(folder / "val/images", "jpeg")
    lines = [f"{name}/{number}.jpeg\t{name}\t0\t0\t5\t5\n" for name in WNIDS for number in range(2)]
    (folder / "val/val_annotations.txt").write_text("".join(lines))


def hospitals(folder: Path) -> None:
    rows = [f"{40 + i}.0,1.0,{1 + i % 4}.0,140.0,?,0.0,2.0,150.0,0.0,2.3,3.0,0.0,6.0,{i % 2}\n"
            for i in range(6)]  # fmt: skip
    for name in ("cleveland", "hungarian", "switzerland", "va"):
        (folder / f"processed.{name}.data").write_text("".join(rows))


def finished(folder: Path) -> None:
    partition = Partition([[0, 1], [2, 3], [4, 5], [6, 7]])
    run_folder(folder / "run", "K=4", partition=partition, labels=[0, 1] * 4)
    (folder / "run/clients.csv").write_text("client,accuracy,loss\n0,0.5,1.0\n1,0.7,0.9\n")


def show(folder: Path, *options: str) -> None:
    """Run fedlocal-report; its one line on the terminal stands for the exception."""
    said = io.StringIO()
    try:
        with redirect_stderr(said), redirect_stdout(io.StringIO()):
            main([str(folder / "run"), "--out", str(folder / "out"), *options])
    except SystemExit:
        # Notes on the runs may precede it, each on a line that begins with the command's name.
        raise ValueError(said.getvalue().rpartition("\nfedlocal-report: ")[2].strip()) from None


def evaluate(folder: Path) -> None:
    """Read all that a report reads, and draw nothing."""
    runs = read_runs([folder / "run"])
    report = build_report(runs, ReportOptions())
    build_partition_charts(runs, [])
    build_graph_charts(report.groups, [group.label for group in report.groups])


def mix(name: str, folder: Path) -> None:
    graph = as_graph(folder / name)
    check_graph(graph, len(graph.cycle(3)[0]))


def word_vectors(folder: Path) -> None:
    words = np.array(["a", "bc", "d"])
    arrays(folder / "v.npz", words=words, vectors=np.eye(3, dtype=np.float32))


CSV = "a,b,y\n" + "".join(f"{i % 5},{i * i / 7},{i % 3}\n" for i in range(12))
PLAY = "".join(f"{name}:\n{'To be or not to be. ' * 3}\n\n" for name in ("ANNA", "BOB") * 3)
NEWS = "".join(f'{1 + i % 2},"news, of {i}","some words here"\n' for i in range(10))
SPARSE = "".join(f"{i % 2} 1:0.5 {2 + i}:1\n" for i in range(10))
MATRIX = "0.5,0.25,0.25\n0.25,0.5,0.25\n0.25,0.25,0.5\n"

KINDS = {
    "npz": Kind(examples, lambda at: data.npz(at / "d.npz")),
    "own npz": Kind(
        lambda at: arrays(at / "d.npz", x=np.eye(12), y=LABELS),
        lambda at: read_local_dataset(at / "d.npz"),
    ),
    "own csv": Kind(text("d.csv", CSV), lambda at: read_local_dataset(at / "d.csv")),
    "own pictures": Kind(pictures, read_local_dataset),
    "libsvm": Kind(text("d.txt", SPARSE), lambda at: data.libsvm(at / "d.txt")),
    "libsvm gz": Kind(text("d.gz", SPARSE, True), lambda at: data.libsvm(at / "d.gz")),
    "text": Kind(text("d.txt", PLAY), lambda at: data.text(at / "d.txt", 10, 3)),
    "text gz": Kind(text("d.gz", PLAY, True), lambda at: data.text(at / "d.gz", 10, 3)),
    "text_csv": Kind(text("d.csv", NEWS), lambda at: data.text_csv(at / "d.csv", 5)),
    "idx": Kind(idx, data.mnist),
    "imagefolder": Kind(pictures, partial(data.imagefolder, size=4)),
    "formats": Kind(
        formats, lambda at: [data.imagefolder(one, size=4) for one in sorted(at.iterdir())]
    ),
    "wordnet": Kind(wordnet, partial(data.tiny_imagenet, size=4)),
    "word vectors": Kind(word_vectors, lambda at: read_word_vectors(at / "v.npz")),
    "heart_disease": Kind(hospitals, data.heart_disease),
    "graph npy": Kind(
        lambda at: np.save(at / "w.npy", np.full((3, 3), 1 / 3)), partial(mix, "w.npy")
    ),
    "graph csv": Kind(text("w.csv", MATRIX), partial(mix, "w.csv")),
    "report": Kind(finished, evaluate),
}
# Those that take a second.
SLOW = {
    "fedlocal-report": Kind(finished, show),
    "fedlocal-report --html": Kind(finished, lambda at: show(at, "--html", "--latency", "10ms")),
}
