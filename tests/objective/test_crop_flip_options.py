"""Padding modes, fills and rotations of `CropFlip`, against torchvision and SciPy."""

import numpy as np
import pytest
import torch
from scipy import ndimage, stats
from torchvision.transforms import functional as TF

from fedlocal import CropFlip, DenseTargets, Loop, Vmapped
from strategies import fedavg
from tests.support.problems.pictures import simulation
from tests.support.runs import final, largest_difference

MEAN, STD = [0.5, 0.4, 0.3], [0.2, 0.25, 0.3]
BLACK = [-mean / std for mean, std in zip(MEAN, STD, strict=True)]


def drawn(augment, size=(12, 17), count=40):
    generator = torch.Generator().manual_seed(0)
    x = torch.rand(count, 3, *size, dtype=torch.float64, generator=generator)
    return x, torch.from_numpy(augment.draw(np.random.default_rng(0), 1, count, size)[0])


def degrees(draw):
    return float(np.rad2deg(np.arctan2(draw[4], draw[3]))) if len(draw) > 3 else 0.0


def by_torchvision(images, draws, padding, **how):
    moved = []
    for image, draw in zip(images, draws.tolist(), strict=True):
        turned = TF.rotate(image, degrees(draw), fill=how.get("fill"))
        part = TF.crop(TF.pad(turned, [padding], **how), *draw[:2], *image.shape[1:])
        moved.append(TF.hflip(part) if draw[2] else part)
    return torch.stack(moved)


def test_reflection_is_torchvisions():
    x, draws = drawn(augment := CropFlip(4, padding_mode="reflect"))
    assert augment.apply(x, draws).equal(by_torchvision(x, draws, 4, padding_mode="reflect"))


@pytest.mark.parametrize("rotation", [0, 10, 180])
def test_a_fill_equals_black_padding_before_normalization(rotation):
    x, draws = drawn(augment := CropFlip(4, fill=BLACK, rotation=rotation))
    expected = TF.normalize(by_torchvision(x, draws, 4), MEAN, STD)
    x = TF.normalize(x, MEAN, STD)
    assert augment.apply(x, draws).equal(expected)
    batched = torch.vmap(augment.apply)(x.unflatten(0, (4, 10)), draws.unflatten(0, (4, 10)))
    assert batched.flatten(0, 1).equal(expected)


@pytest.mark.parametrize("size", [(8, 8), (3, 20), (1, 5)])
def test_reflected_corners_are_scipys(size):
    x, draws = drawn(augment := CropFlip(0, False, padding_mode="reflect", rotation=180), size)
    for image, ours, draw in zip(x, augment.apply(x, draws), draws.tolist(), strict=True):
        theirs = ndimage.rotate(image, degrees(draw), (1, 2), False, order=0, mode="mirror")
        np.testing.assert_array_equal(ours, theirs)


def test_masks_rotate_with_their_images_and_ignore_the_corners():
    x, draws = drawn(augment := CropFlip(2, fill=-1, rotation=30))
    y = (5 * x[:, :1]).long()
    images, masks = augment.apply_with_targets(x, y, draws, DenseTargets(True, 255))
    assert images.equal(by_torchvision(x, draws, 2, fill=-1))
    assert masks.equal(by_torchvision(y.double(), draws, 2, fill=255).long())


@pytest.mark.parametrize(("mode", "ignored"), [("reflect", 255), ("constant", None)])
def test_reflected_images_have_reflected_targets(mode, ignored):
    x, draws = drawn(augment := CropFlip(2, padding_mode=mode, rotation=30))
    moved = augment.apply_with_targets(x, (5 * x).long(), draws, DenseTargets(True, ignored))
    assert moved[0].equal(CropFlip(2, padding_mode="reflect", rotation=30).apply(x, draws))
    assert moved[1].equal((5 * moved[0]).long())


def test_angles_are_uniform_and_crops_have_their_probability():
    augment = CropFlip(1, rotation=10, crop_probability=0.25)
    draws = augment.draw(np.random.default_rng(0), 60, 100, (8, 8))
    np.testing.assert_array_equal(augment.draw(np.random.default_rng(0), 2, 100, (8, 8)), draws[:2])
    draws = draws.reshape(-1, 5)
    assert stats.kstest([*map(degrees, draws)], stats.uniform(-10, 20).cdf).pvalue > 0.01
    chances = np.full((3, 3, 2), 0.25 / 18)
    chances[1, 1] += 0.75 / 2
    counts = np.bincount(np.ravel_multi_index(draws.T[:3], (3, 3, 2)))
    assert stats.chisquare(counts, len(draws) * chances.ravel()).pvalue > 0.01


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("padding", [{"padding_mode": "reflect"}, {"fill": [-2.0, -1.5]}])
@pytest.mark.parametrize("program", ["direct", "recorded"])
def test_batched_and_traced_steps_equal_the_loop(padding, program):
    strategy, augment = fedavg(0.1, epochs=2), CropFlip(2, rotation=20, **padding)
    loop = final(simulation(strategy, Loop(), augment=augment))
    batched = final(simulation(strategy, Vmapped(program=program), augment=augment))
    assert largest_difference(batched, loop) < 1e-12
    assert largest_difference(final(simulation(strategy, augment=CropFlip(2))), loop) > 1e-4


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"padding_mode": "edge"}, "padding_mode must be constant or reflect, got 'edge'"),
        ({"rotation": -5}, r"rotation must be in \[0, 180\], got -5"),
        ({"rotation": True}, "rotation must be a number, got True"),
        ({"crop_probability": float("nan")}, r"crop_probability must be in \[0, 1\], got nan"),
        ({"fill": "black"}, "got 'black'; in normalized images, black is -mean / std"),
        ({"fill": []}, "fill must be a number or a list with one for each channel"),
        ({"fill": [1, 2]}, "fill has values for 2 channels, but the images have 3"),
        ({"fill": 1, "padding_mode": "reflect"}, "fill=1 needs augment.padding_mode=constant"),
    ],
)
def test_refusals(given, message):
    with pytest.raises(ValueError, match=message):
        CropFlip(**given).check(torch.zeros(1, 3, 8, 8))
