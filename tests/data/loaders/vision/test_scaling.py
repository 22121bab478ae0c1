"""`dataset.normalize` and `dataset.merge_test`, against plain NumPy."""

import json
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from fedlocal import data as loaders
from fedlocal.builders.data import build_dataset
from fedlocal.builders.privacy_leaks import find_preprocessing_privacy_costs
from fedlocal.builders.run import build
from fedlocal.data.loaders.vision import torchvision_sets
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.settings.compose import compose

RNG = np.random.default_rng(0)
# The channels differ in mean and spread, and the test images from the training images.
TRAIN = RNG.integers(0, [256, 128, 64], (60, 6, 6, 3)).astype(np.uint8)
TEST = RNG.integers(100, 256, (20, 6, 6, 3)).astype(np.uint8)
Y_TRAIN, Y_TEST = np.arange(60) // 30, np.arange(20) // 10
IMAGENET = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
CIFAR10 = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)
MEASURED = (TRAIN / 255).mean((0, 1, 2)), (TRAIN / 255).std((0, 1, 2))
CONSTANTS = [
    ("unit", (0, 1)),
    ("symmetric", (0.5, 0.5)),
    ("imagenet", IMAGENET),
    ({"mean": [0.1, 0.2, 0.3], "std": [0.6, 0.5, 0.4]}, ([0.1, 0.2, 0.3], [0.6, 0.5, 0.4])),
    ({"mean": 0.25, "std": [0.5]}, (0.25, 0.5)),
]


def saved(folder, **changed):
    arrays = {"x_train": TRAIN, "y_train": Y_TRAIN, "x_test": TEST, "y_test": Y_TEST} | changed
    np.savez(folder / "d.npz", **{key: a for key, a in arrays.items() if a is not None})
    return folder / "d.npz"


@pytest.fixture(autouse=True)
def cifar_files(monkeypatch):
    """Stand in for torchvision's reader, which accepts only the published files."""

    def opened(*_, train):
        return SimpleNamespace(data=TRAIN if train else TEST, targets=Y_TRAIN if train else Y_TEST)

    monkeypatch.setattr(torchvision_sets, "_open_torchvision_dataset", opened)


def write_images(folder):
    for part, images, labels in (("train", TRAIN, Y_TRAIN), ("val", TEST, Y_TEST)):
        for row, (image, label) in enumerate(zip(images, labels, strict=True)):
            (folder / part / f"n{label}").mkdir(parents=True, exist_ok=True)
            Image.fromarray(image).save(folder / part / f"n{label}/{row:02}.png")
    return folder


def huggingface(folder):
    datasets = pytest.importorskip("datasets")
    splits = {
        name: datasets.Dataset.from_dict({"image": [*map(Image.fromarray, x)], "label": y})
        for name, x, y in (("train", TRAIN, Y_TRAIN), ("test", TEST, Y_TEST))
    }
    datasets.DatasetDict(splits).save_to_disk(folder)
    return partial(loaders.huggingface, folder)


def write_leaf(folder, x_train, x_test):
    for part, x in (("train", x_train), ("test", x_test)):
        examples = {"x": x, "y": [row % 2 for row in range(len(x))]}
        content = {"users": ["a"], "num_samples": [len(x)], "user_data": {"a": examples}}
        (folder / part).mkdir()
        (folder / part / "all.json").write_text(json.dumps(content))
    return folder


def assert_scaled(data, constants, train=TRAIN, test=TEST):
    mean, std = (np.broadcast_to(each, train.shape[-1]) for each in constants)
    for x, images in ((data.x_train, train), (data.x_test, test)):
        seen = x if data.pixels is None else data.pixels.scale(torch.zeros(1)).normalize(x)
        expected = ((images / 255 - mean) / std).transpose(0, 3, 1, 2)
        np.testing.assert_allclose(seen, expected, atol=2e-6)
    scaling = get_image_normalization(data)
    np.testing.assert_allclose([scaling.mean, scaling.std], [mean, std], atol=1e-7)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("loader", "default", "standard"),
    [
        (lambda at: partial(loaders.cifar10, at), CIFAR10, CIFAR10),
        (lambda at: partial(loaders.npz, saved(at)), (0, 1), MEASURED),
        (lambda at: partial(loaders.imagefolder, write_images(at), 6), IMAGENET, MEASURED),
        (lambda at: partial(loaders.imagenet, write_images(at), 6), IMAGENET, IMAGENET),
        (lambda at: partial(loaders.tiny_imagenet, write_images(at), 6), IMAGENET, IMAGENET),
        (huggingface, (0, 1), MEASURED),
    ],
    ids=["cifar10", "npz", "imagefolder", "imagenet", "tiny_imagenet", "huggingface"],
)
def test_every_loader_scales_as_asked(tmp_path, loader, default, standard):
    load = loader(tmp_path)
    for normalize, constants in [(None, default), ("standard", standard), *CONSTANTS]:
        data = load(normalize=normalize)
        assert_scaled(data, constants)
        assert bool(data.learnt) == (constants is MEASURED)


def test_leaf_scales_floats_and_bytes(tmp_path):
    gray = RNG.integers(0, 256, (4, 28, 28, 1))
    rows = (gray / 255).reshape(4, 784).tolist()
    (tmp_path / "celeba/raw/img_align_celeba").mkdir(parents=True)
    photos = RNG.integers(0, 200, (4, 84, 84, 3)).astype(np.uint8)
    names = [f"{row}.png" for row in range(4)]
    for name, photo in zip(names, photos, strict=True):
        Image.fromarray(photo).save(tmp_path / "celeba/raw/img_align_celeba" / name)
    for folder, images, default in (
        (write_leaf(tmp_path, rows[:2], rows[2:]), gray, (0, 1)),
        (write_leaf(tmp_path / "celeba", names[:2], names[2:]), photos, IMAGENET),
    ):
        measured = (images[:2] / 255).mean((0, 1, 2)), (images[:2] / 255).std((0, 1, 2))
        for normalize, constants in ((None, default), ("standard", measured), CONSTANTS[1]):
            assert_scaled(
                loaders.leaf(folder, normalize=normalize), constants, *np.split(images, 2)
            )


@pytest.mark.parametrize(
    ("typed", "constants"),
    [("unit", (0, 1)), ("{mean:[0.1,0.2,0.3],std:[0.5]}", ([0.1, 0.2, 0.3], 0.5))],
)
def test_cifar10_and_npz_give_the_same_bits_on_the_command_line(tmp_path, typed, constants):
    sources = ("dataset=cifar10 dataset.root=.", f"dataset=npz dataset.path={saved(tmp_path)}")
    one, other = (
        build_dataset(compose(f"{each} dataset.normalize={typed}").cfg) for each in sources
    )
    assert torch.equal(one.x_train, other.x_train) and torch.equal(one.x_test, other.x_test)
    assert_scaled(one, constants)


def test_names_and_constants_override_each_other(tmp_path):
    line, typed = f"dataset=npz dataset.path={saved(tmp_path)}", "{mean:0.25,std:0.5}"
    for first, last, constants in (("unit", typed, (0.25, 0.5)), (typed, "unit", (0, 1))):
        cfg = compose(f"{line} dataset.normalize={first} dataset.normalize={last}").cfg
        assert_scaled(build_dataset(cfg), constants)


def test_measured_constants_have_a_privacy_cost(tmp_path):
    dataset = loaders.npz(saved(tmp_path), normalize="standard")
    (cost,) = find_preprocessing_privacy_costs(compose("").cfg, dataset)
    assert cost.epsilon == np.inf and cost.instead.startswith("dataset.normalize=unit")


def test_the_defaults_keep_their_bits(tmp_path):
    unit = torch.from_numpy(TRAIN).permute(0, 3, 1, 2).float() / 255
    mean, std = (torch.tensor(each).view(3, 1, 1) for each in CIFAR10)
    assert torch.equal(loaders.cifar10(tmp_path).x_train, (unit - mean) / std)
    assert torch.equal(loaders.npz(saved(tmp_path)).x_train, unit)


def test_float_images_without_a_channel_axis_keep_shape_and_precision(tmp_path):
    train, test = TRAIN[..., 0] / 255, TEST[..., 0] / 255
    path = saved(tmp_path, x_train=train, x_test=test, x_val=test[:12], y_val=Y_TEST[:12])
    data = loaders.npz(path, normalize="standard")
    np.testing.assert_allclose(data.x_val, (test[:12] - train.mean()) / train.std(), atol=1e-13)


def test_a_constant_channel_is_only_centered(tmp_path):
    images = TRAIN.copy()
    images[..., 1] = 77
    data = loaders.npz(saved(tmp_path, x_train=images), normalize="standard")
    np.testing.assert_allclose(data.x_test[:, 1], (TEST[..., 1] - 77.0) / 255, atol=1e-6)


def test_the_scaling_of_digits_restores_their_range():
    data = loaders.digits(flat=False)
    (mean,), (std,) = get_image_normalization(data).mean, get_image_normalization(data).std
    assert [*(data.x_train * std + mean).aminmax()] == pytest.approx([0, 1], abs=1e-6)


@pytest.mark.parametrize(
    ("inputs", "message"),
    [
        (lambda x: x.reshape(len(x), -1) / 255, r"npz are \[60, 108\]; images are \[n, C, H, W]"),
        (lambda x: x.astype(np.float32), "npz range from 0 to 255; save images as uint8"),
        (lambda x: x / 255 - 0.5, "npz range from -0.5 to 0.5"),
    ],
)
def test_other_inputs_are_refused(tmp_path, inputs, message):
    path = saved(tmp_path, x_train=inputs(TRAIN), x_test=inputs(TEST))
    assert get_image_normalization(loaders.npz(path)) is None
    with pytest.raises(ValueError, match=f"normalize is for images, but the inputs of {message}"):
        loaders.npz(path, normalize="unit")


@pytest.mark.parametrize(
    ("normalize", "message"),
    [
        ("symetric", r"must be unit, symmetric, standard, imagenet, null or .*mean symmetric"),
        (True, "got True"),
        ({"mean": [0.5]}, "a mean and a std as in"),
        ({"mean": [0.5, 0.5], "std": 1}, "constants for 2 channels, but the images have 3"),
        ({"mean": 0.5, "std": [1, 0, 1]}, r"std must be above 0, got \[1.0, 0.0, 1.0]"),
        ({"mean": 125.3, "std": 63}, "divide constants for bytes by 255"),
        ({"mean": [], "std": 1}, "mean must be a number or a list of numbers"),
        ({"mean": "0.5", "std": 1}, "mean must be a number or a list of numbers"),
        ({"mean": 0.5, "std": float("nan")}, "std must be a number or a list of numbers"),
    ],
)
def test_bad_values_are_refused(tmp_path, normalize, message):
    with pytest.raises(ValueError, match=message):
        loaders.npz(saved(tmp_path), normalize=normalize)


def test_merge_test_appends_the_test_set(tmp_path):
    for load in (partial(loaders.cifar10, tmp_path), partial(loaders.npz, saved(tmp_path))):
        data = load(normalize="symmetric", merge_test=True)
        expected = np.concatenate([TRAIN, TEST]).transpose(0, 3, 1, 2) / 127.5 - 1
        np.testing.assert_allclose(data.x_train, expected, atol=1e-6)
        assert data.y_train.tolist() == [*Y_TRAIN, *Y_TEST] and data.x_test is None
        assert get_image_normalization(data).mean == (0.5, 0.5, 0.5)


def test_merged_examples_keep_their_clients(tmp_path, caplog):
    ids, test_ids = np.arange(60) % 3, np.arange(20) % 2
    data = loaders.npz(saved(tmp_path, client_ids=ids, test_client_ids=test_ids), merge_test=True)
    assert data.client_ids.tolist() == [*ids, *test_ids] and data.test_client_ids is None
    with pytest.raises(ValueError, match="merge_test needs the client of each test example"):
        loaders.npz(saved(tmp_path, client_ids=ids), merge_test=True)
    assert (
        len(loaders.npz(saved(tmp_path, x_test=None, y_test=None), merge_test=True).y_train) == 60
    )
    assert "merge_test has no effect: npz has no test set" in caplog.text


def test_clients_split_the_merged_examples(tmp_path):
    line = f"dataset=npz dataset.path={saved(tmp_path)} dataset.merge_test=true K=4 partition=iid"
    job = build(compose(f"{line} evaluate.clients=true evaluate.client_fraction=0.25").cfg)
    assert [*map(len, job.partition)] == [20] * 4
    assert job.simulation.clients.sizes.tolist() == [15] * 4


def test_standard_accepts_any_inputs(tmp_path, caplog):
    x, y = RNG.normal(5, 3, (6, 3, 4, 4)), np.arange(6) % 2
    np.savez(tmp_path / "images.npz", x_train=x, y_train=y)
    found = loaders.npz(tmp_path / "images.npz", normalize="standard")
    mean, std = (f(x, axis=(0, 2, 3), keepdims=True) for f in (np.mean, np.std))
    assert np.allclose(found.x_train, (x - mean) / std) and get_image_normalization(found) is None
    np.savez(tmp_path / "flat.npz", x_train=x.reshape(6, -1), y_train=y)
    flat = loaders.npz(tmp_path / "flat.npz", normalize="standard")
    assert np.array_equal(flat.x_train, x.reshape(6, -1)) and "are not images" in caplog.text
