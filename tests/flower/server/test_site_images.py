"""Folders of images at sites give the examples and the models of `dataset=imagefolder`."""

import json

import pytest
import torch

from fedlocal.data import imagefolder, on_nodes
from fedlocal.flower.deploy import checks
from fedlocal.flower.deploy.allow.rules import NotAllowed
from fedlocal.flower.protocol.transport import NodesMissing
from tests.support.deploy.overrides import check
from tests.support.flower.ruled_lab import RuledLab
from tests.support.flower.site_files import (
    give_images,
    read_scores,
    write_function,
    write_images,
)


@pytest.mark.parametrize("stream", [False, True])
def test_the_examples_are_those_of_imagefolder(tmp_path, stream):
    write_images(tmp_path / "train")
    write_images(tmp_path / "val", count=2, seed=1)
    site = on_nodes(1, num_classes=2, own=str(tmp_path), size=4, stream=stream)
    expected = imagefolder(tmp_path, 4)
    for part in ("x_train", "y_train", "x_test", "y_test"):
        assert torch.equal(getattr(site, part)[:], getattr(expected, part))
    assert site.scaling == expected.scaling


def test_a_site_neither_resizes_nor_splits_by_default(tmp_path):
    site = on_nodes(1, [3, 5, 7], 2, own=write_images(tmp_path / "one", ["bus", "train"], 1))
    assert site.y_train.tolist() == [0, 1] and site.x_test is None
    with pytest.raises(ValueError, match=r"1.png is 7 x 6 but .*needs dataset.size"):
        on_nodes(1, [3, 5, 7], 2, own=write_images(tmp_path / "two"))
    assert "dataset.size" in checks.check_local_data({"data": str(tmp_path / "two")})


@pytest.mark.parametrize(
    ("place", "held", "labels"),
    [(".", "abc", [0, 1, 2]), (".", "ac", [0, 2]), ("images", "ac", [2, 0])],
)
def test_the_place_of_the_list_of_classes(tmp_path, place, held, labels):
    own = write_images(tmp_path / "images", held, 1)
    (tmp_path / place / "classes.txt").write_text("c\nb\na\n")
    assert on_nodes(1, [3, 5, 7], 3, own=own).y_train.tolist() == labels


@pytest.mark.extended
@pytest.mark.parametrize(
    "settings",
    [pytest.param("", marks=pytest.mark.slow), "strategy=fedlocal.Method dataset.stream=true"],
)
def test_each_site_is_scored_on_its_test_set(lab, settings):
    shared = give_images(lab)
    for one in (lab, shared):
        one.run(f"rounds=2 evaluate.clients=true {settings}")
    assert lab.weights() == shared.weights()
    assert read_scores(lab) == read_scores(shared)
    assert read_scores(lab)["test_examples"] == [2, 4, 6]


@pytest.mark.extended
def test_least_rows_applies_to_the_test_set(tmp_path):
    give_images(lab := RuledLab(tmp_path))
    lab.set_rules("least_rows = 7")
    with pytest.raises(NodesMissing, match="least_rows needs 7 rows, and its held-out set"):
        lab.run("evaluate.client_fraction=0.9 evaluate.clients=true")


@pytest.mark.parametrize("size", ["0", "1025", "[8,8]", "big"])
def test_rules_bound_the_size(size):
    check("dataset.size=1024")
    check(f"dataset.size={size}", "dataset.size")
    with pytest.raises(NotAllowed, match="not a whole number from 1 to 1024"):
        check(f"dataset.size={size}")


@pytest.mark.extended
def test_a_pretrained_network_gets_its_scaling(lab, caplog):
    timm = pytest.importorskip("timm")
    network = timm.create_model("test_vit", img_size=16, depth=1)
    network.pretrained_cfg |= {"input_size": (3, 16, 16)}
    timm.models._hub.save_for_hf(network, lab.home / "vit", model_args={"depth": 1})
    lab.use_only("north", "south")
    shared = give_images(lab, 16)
    settings = "H=1 runtime.inner.executor=sequential checkpoint.keep=true"
    for one in (lab, shared):
        one.use_only(*lab.names)
        one.model = f"model=timm \"model.name='local-dir:{lab.home}/vit'\" model.pretrained=true"
        one.run(f"rounds=1 {settings}")
    assert lab.weights() == shared.weights() and "scaling" not in caplog.text
    images = json.loads((lab.folder / "image_format.json").read_text())["images"]
    assert images["scaling"]["std"] == [0.5] * 3
    lab.folder = lab.home / "mixed"
    result = "torch.zeros(4, 3, 16, 16), torch.arange(4) % 2"
    lab.configs["south"]["data"] = write_function(lab.home / "south", f"return {result}")
    lab.run(f"rounds=1 {settings}")
    assert "but the scaling at site south is unknown" in caplog.text


@pytest.mark.parametrize("has_images", [False, True])
def test_the_server_converts_its_test_images_only_if_the_sites_do(tmp_path, has_images):
    options = {"test": write_images(tmp_path), "size": 4, "sizes": [5], "has_images": has_images}
    assert (on_nodes(1, num_classes=2, **options).scaling is not None) == has_images


@pytest.mark.extended
def test_the_sets_of_a_function_must_number_their_classes_alike(tmp_path):
    folders = write_images(tmp_path / "train", "abc", 1), write_images(tmp_path / "test", "bc", 1)
    (tmp_path / "own.py").write_text(
        "from torchvision import datasets, transforms\n"
        f"load = lambda: tuple(datasets.ImageFolder(f, transforms.ToTensor()) for f in {folders})"
    )
    with pytest.raises(ValueError, match=r"class 0 is 'a' in the train set .* 'b' in the test"):
        on_nodes(1, [3, 5, 7], 3, own=f"{tmp_path}/own.py:load")
