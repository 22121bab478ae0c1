"""Small generated files for the cases of `fedlocal-check`, so that nothing is downloaded."""

from importlib.util import find_spec
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

_WORDS = ("local", "steps", "client", "server", "round", "model", "update", "mean")
# Examples at the end of each file that are its test set.
_NUM_TEST_EXAMPLES = 20
# Shape of the inputs and number of classes of each file.
_ARRAYS = {
    "vectors.npz": ((200, 64), 10),
    "two_classes.npz": ((200, 64), 2),
    "small_images.npz": ((200, 1, 8, 8), 10),
    "images.npz": ((60, 1, 28, 28), 10),
    "color_images.npz": ((60, 3, 32, 32), 10),
}


def write_synthetic_data_files(folder: Path) -> None:
    """Write the small synthetic data files that the test runs of `fedlocal-check` read.

    They hold vectors, images, segmentation masks, texts, and clients' step times and availability.
    """
    rng = np.random.default_rng(0)
    for name, (shape, count) in _ARRAYS.items():
        x = rng.standard_normal(shape, np.float32)
        y = np.arange(shape[0]) % count
        _write_npz_dataset(folder / name, x, y)
    classes = np.arange(60) % 2
    lines = [" ".join(rng.choice(_WORDS, 6)) for _ in classes]
    tables = {
        "text.txt": lines[:20],
        "texts.csv": ["label,text", *(f"{c + 1},{t}" for c, t in zip(classes, lines, strict=True))],
        "times.csv": [",".join(f"{0.01 * (1 + client):.2f}" for client in range(8))],
        "availability.csv": ["client,start,end", *(f"{k},{0.05 * k:.2f},100" for k in range(8))],
    }
    for name, rows in tables.items():
        (folder / name).write_text("\n".join(rows) + "\n", encoding="utf-8", newline="")
    x = rng.standard_normal((200, 1, 8, 8), np.float32)
    y = rng.integers(3, size=(200, 8, 8))
    _write_npz_dataset(folder / "masks.npz", x, y)


def _write_npz_dataset(path: Path, x: NDArray[np.float32], y: NDArray[np.int64]) -> None:
    """Write inputs and labels as an npz dataset whose last examples are the test set."""
    cut = -_NUM_TEST_EXAMPLES
    np.savez(path, x_train=x[:cut], y_train=y[:cut], x_test=x[cut:], y_test=y[cut:])


def write_language_model(folder: Path) -> None:
    """Save a tiny untrained Llama in `folder`/llama; do nothing without transformers.

    This is separate from the other input files because importing transformers takes seconds.
    """
    if find_spec("transformers") is None:
        return
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = LlamaConfig.from_dict({**sizes, "vocab_size": 256, "num_hidden_layers": 1})
    LlamaForCausalLM(config).save_pretrained(folder / "llama")
