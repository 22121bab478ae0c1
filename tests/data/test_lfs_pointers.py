"""A Git LFS pointer in place of a user's file is named, whatever reads the file."""

from functools import partial

import numpy as np
import pytest

from fedlocal import data
from fedlocal.builders.run import build
from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.files.reading import wrap_parse_errors
from tests.support.data.user_files import KINDS

POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 123456\n"
ADVICE = r"is a Git LFS pointer, not the file itself; .*`git lfs pull`"


def write_pointer(file):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(POINTER)
    return file


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "report"])
def test_every_kind_of_input(kind, tmp_path):
    KINDS[kind].write(tmp_path)
    for file in [one for one in tmp_path.rglob("*") if one.is_file()]:
        write_pointer(file)
    with pytest.raises(ValueError, match=ADVICE):
        KINDS[kind].read(tmp_path)


@pytest.mark.parametrize(
    ("name", "read"),
    [
        *((f"a.{end}", data.tokens) for end in ("bin", "npy", "txt", "jsonl")),
        *((f"a.{end}", data.csv) for end in ("csv", "xlsx", "parquet")),
        ("a.txt", partial(data.tokens, tokenizer="bytes")),
        ("a.jsonl", partial(data.instructions, tokenizer="unused")),
        ("a.xlsx", data.text_csv),
        ("vectors.txt", read_word_vectors),
        ("x_train.npy", lambda file: data.npz(file.parent)),
        ("train/a.json", lambda file: data.leaf(file.parents[1])),
    ],
)
def test_other_files(name, read, tmp_path):
    with pytest.raises(ValueError, match=f"{(tmp_path / name).name} {ADVICE}"):
        read(write_pointer(tmp_path / name))


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("data/train-00000-of-00001.parquet", data.huggingface),
        ("train.jsonl", data.huggingface),
        ("train.csv", data.huggingface),
        ("train/state.json", data.huggingface),
        ("data/train-00000-of-00001.parquet", data.femnist),
        ("shakespeare.csv", data.shakespeare),
    ],
)
def test_clones_of_hub_datasets(name, read, tmp_path):
    pytest.importorskip("datasets")
    write_pointer(tmp_path / name)
    with pytest.raises(ValueError, match=f"{(tmp_path / name).name} {ADVICE}"):
        read(tmp_path)


@pytest.mark.parametrize("name", ["model.safetensors", "model.pt"])
def test_initial_weights(name, tmp_path):
    with pytest.raises(ConfigError, match=f"{(tmp_path / name).name} {ADVICE}"):
        build(compose(f"model.initial_weights={write_pointer(tmp_path / name)}").cfg)


@pytest.mark.extended
def test_a_folder_of_transformers(tmp_path):
    transformers = pytest.importorskip("transformers")
    from fedlocal.models import causal_lm

    transformers.GPT2Config(n_layer=1, n_embd=4, n_head=1).save_pretrained(tmp_path)
    write_pointer(tmp_path / "model.safetensors")
    with pytest.raises(ValueError, match=f"model.safetensors {ADVICE}"):
        causal_lm((4,), 20, 20, str(tmp_path))


@pytest.mark.extended
def test_a_folder_of_timm(tmp_path):
    pytest.importorskip("timm")
    (tmp_path / "config.json").write_text('{"architecture": "test_resnet", "pretrained_cfg": {}}')
    write_pointer(tmp_path / "model.safetensors")
    line = f"dataset.flat=false model=timm model.name=local-dir:{tmp_path} model.pretrained=true"
    with pytest.raises(ConfigError, match=f"model.safetensors {ADVICE}"):
        build(compose(line).cfg)


def test_a_failure_in_a_folder_keeps_its_own_reason(tmp_path):
    write_pointer(tmp_path / "unused.bin")
    with (
        pytest.raises(ValueError, match=rf"\(no config\); .*{ADVICE}"),
        wrap_parse_errors(tmp_path, "it"),
    ):
        raise OSError("no config")


@pytest.mark.extended
def test_files_that_nothing_needs_do_not_block_a_folder(tmp_path):
    np.save(tmp_path / "x_train.npy", np.eye(4))
    np.save(tmp_path / "y_train.npy", np.arange(4) % 2)
    write_pointer(tmp_path / "paper.pdf")
    (tmp_path / "._x_train.npy").write_bytes(b"\0\5\x16\7")
    assert data.npz(tmp_path).y_train.tolist() == [0, 1, 0, 1]
