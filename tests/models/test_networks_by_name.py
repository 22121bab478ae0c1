"""The networks of torchvision and timm, against the libraries' own models."""

from pathlib import Path

import pytest
import timm
import torch
import torchvision
from torch import nn

from fedlocal import models
from fedlocal.data.pixels import IMAGENET, Pixels
from fedlocal.models.libraries import ImageInput
from tests.support.networks import (
    CIFAR,
    MEAN,
    STD,
    resized,
    seeded,
)


@pytest.mark.extended
def test_the_resnet_of_fl_simulator():
    ours = seeded(models.torchvision, CIFAR, 10, "resnet18", norm="group")
    plain = seeded(
        torchvision.models.resnet18, num_classes=10, norm_layer=lambda n: nn.GroupNorm(2, n)
    )
    assert sum(p.numel() for p in ours.parameters()) == 11_181_642
    assert ours.conv1.kernel_size == (7, 7) and not [*ours.buffers()] and ours.training
    x = torch.randn(2, *CIFAR)
    assert torch.equal(ours(x), plain(x))


@pytest.mark.extended
def test_group_norm_keeps_the_activations_that_timm_fuses_into_batch_norm():
    ours = seeded(models.timm, CIFAR, 5, "test_efficientnet", norm="group", groups=4)
    x = torch.randn(2, *CIFAR)
    expected = seeded(timm.create_model, "test_efficientnet", num_classes=5)
    for name, layer in [*expected.named_modules()]:
        if isinstance(layer, nn.BatchNorm2d):
            expected.set_submodule(
                name, nn.Sequential(nn.GroupNorm(4, layer.num_features), layer.act)
            )
    assert not [*ours.buffers()] and torch.equal(ours(x), expected(x))


@pytest.mark.parametrize("shape", [(1, 20, 24), (20, 24)])
def test_grayscale_images_are_repeated(shape):
    ours = seeded(models.torchvision, shape, 4, "squeezenet1_1").eval()
    plain = seeded(torchvision.models.squeezenet1_1, num_classes=4).eval()
    x = torch.randn(2, 1, 20, 24)
    assert torch.allclose(ours(x.view(2, *shape)), plain(x.repeat(1, 3, 1, 1)), atol=1e-6)


@pytest.mark.extended
@pytest.mark.parametrize(("image_size", "side"), [(None, 160), (32, 32)])
def test_a_transformer_gets_its_input_size(image_size, side):
    ours = seeded(models.timm, (3, 40, 50), 4, "test_vit", image_size=image_size)
    plain = seeded(timm.create_model, "test_vit", num_classes=4, img_size=side)
    x = torch.randn(2, 3, 40, 50)
    assert torch.allclose(ours(x), plain(resized(x, side)), atol=1e-6)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["googlenet", "inception_v3", "vit_b_32"])
def test_unusual_networks_of_torchvision_return_one_tensor(name):
    size = 96 if name == "inception_v3" else None
    with torch.device("meta"):
        model = models.torchvision(CIFAR, 7, name, image_size=size)
        assert model(torch.zeros(2, *CIFAR)).shape == (2, 7)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "head"), [("squeezenet1_1", "classifier.1"), ("mobilenet_v3_small", "classifier.3")]
)
def test_pretrained_weights_of_torchvision(tmp_path, monkeypatch, name, head):
    monkeypatch.setenv("TORCH_HOME", str(tmp_path))
    monkeypatch.delattr(torch.hub, "download_url_to_file")
    (cache := tmp_path / "hub/checkpoints").mkdir(parents=True)
    plain = torchvision.models.get_model(name).eval()
    url = torchvision.models.get_model_weights(name).DEFAULT.url
    torch.save(plain.state_dict(), cache / Path(url).name)
    ours = models.torchvision(
        (1, 28, 28), 4, name, True, scaling={"mean": [0.1], "std": [0.3]}
    ).eval()
    plain.set_submodule(head, ours.get_submodule(head))
    torch.testing.assert_close(ours.state_dict(), plain.state_dict(), rtol=0, atol=0)
    seen = []
    ours.features.register_forward_pre_hook(lambda _, inputs: seen.extend(inputs))
    pixels = torch.rand(2, 1, 28, 28, dtype=torch.float64)
    assert ours.double()((pixels - 0.1) / 0.3).shape == (2, 4)
    assert (seen[0] - (resized(pixels, 224) - MEAN) / STD).abs().max() < 1e-12


def test_group_norm_without_batch_norm_gets_a_warning(caplog):
    models.torchvision(CIFAR, 2, "squeezenet1_1", norm="group")
    assert caplog.messages == ["model.norm=group has no effect: squeezenet1_1 has no BatchNorm"]


@pytest.mark.parametrize("side", [4, 12])
def test_images_of_many_clients_are_converted_at_once(side):
    convert = ImageInput((side, side), Pixels((0.1,), (0.3,)), IMAGENET)
    pixels = torch.rand(3, 2, 1, 8, 9, dtype=torch.float64)
    found = torch.vmap(lambda x: convert(nn.Identity(), (x,)))((pixels - 0.1) / 0.3)
    expected = (resized(pixels.flatten(0, 1), side) - MEAN) / STD
    assert (found.flatten(0, 1) - expected).abs().max() < 1e-12


@pytest.mark.parametrize("scaling", [{"mean": [0.5]}, {"mean": [0.5], "std": [0]}])
def test_an_invalid_scaling_is_refused(scaling):
    with pytest.raises(ValueError, match="scaling must have the lists mean and std"):
        models.torchvision(CIFAR, 2, "resnet18", scaling=scaling)


def test_other_channels_are_refused():
    with pytest.raises(ValueError, match="use model=resnet18_gn for 4 channels"):
        models.torchvision((4, 32, 32), 2, "resnet18")


@pytest.mark.extended
@pytest.mark.parametrize("name", ["googlenet", "inception_v3"])
def test_pretrained_networks_lose_their_auxiliary_heads(monkeypatch, name):
    stored = torchvision.models.get_model(name, init_weights=False, transform_input=True).eval()
    weights = torchvision.models.get_model_weights(name)
    monkeypatch.setattr(weights, "get_state_dict", lambda *_, **__: stored.state_dict())
    ours = models.torchvision((3, 80, 80), 4, name, pretrained=True, image_size=80)
    assert not [key for key in ours.state_dict() if "aux" in key.lower()]
    stored.fc, x = ours.fc, torch.randn(2, 3, 80, 80)
    assert torch.equal(ours.eval()(x), stored(x))
    assert ours.train()(x).shape == (2, 4)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make", "name", "architecture"),
    [
        (models.timm, "test_resnet.r160_in1k", "test_resnet"),
        (models.torchvision, "squeezenet1_1.IMAGENET1K_V1", "squeezenet1_1"),
    ],
)
def test_named_weights_that_are_not_loaded_get_a_warning(caplog, make, name, architecture):
    make(CIFAR, 2, architecture)
    assert caplog.messages == []
    make(CIFAR, 2, name)
    (line,) = caplog.messages
    assert line.startswith(f"model.name={name} names pretrained weights, which are not loaded")
    assert f"model.pretrained=true; if that is intended, model.name={architecture} names" in line


@pytest.mark.extended
@pytest.mark.parametrize(("is_dynamic", "positions"), [(False, 5), (True, 101)])
def test_a_transformer_from_a_folder_takes_another_size(tmp_path, caplog, is_dynamic, positions):
    arguments = {"dynamic_img_size": is_dynamic}
    stored = timm.create_model("test_vit", **arguments)
    timm.models._hub.save_for_hf(stored, tmp_path, model_args=arguments, safe_serialization=True)
    name = f"local-dir:{tmp_path}"
    ours = seeded(models.timm, CIFAR, 4, name, pretrained=True, image_size=32)
    size = {} if is_dynamic else {"img_size": 32}
    plain = seeded(timm.create_model, name, pretrained=True, num_classes=4, **size)
    x = torch.randn(2, *CIFAR)
    assert ours.pos_embed.shape[1] == positions and torch.equal(ours(x), plain(x))
    assert "not loaded" not in caplog.text
    models.timm(CIFAR, 4, name, image_size=32)
    assert "without model.pretrained=true; if that is intended, model.name=test_vit" in caplog.text
