"""Masks and other targets of each pixel stay in step with their augmented images."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
import strategies
from fedlocal import (
    MSE,
    Backdoor,
    BinaryCrossEntropy,
    CropFlip,
    CrossEntropy,
    DenseTargets,
    MovesTargets,
    ResizedCrop,
    Vmapped,
)
from fedlocal.slots.period import Epochs

H, W = 6, 9


def drawn(augment, count=40):
    x, y = torch.randn(count, 2, H, W, dtype=torch.float64), torch.randint(5, (count, 1, H, W))
    return x, y, torch.from_numpy(augment.draw(np.random.default_rng(0), 1, count, (H, W))[0])


@pytest.mark.parametrize("ignored", [255, None])
def test_crop_and_flip_equal_those_of_numpy(ignored):
    x, y, draws = drawn(augment := CropFlip(2))
    found = augment.apply_with_targets(x, y, draws, DenseTargets(True, ignored))
    for whole, moved, fill in zip((x, y), found, (0, ignored), strict=True):
        how = {"mode": "reflect"} if ignored is None else {"constant_values": fill}
        for one, ours, (top, left, flips) in zip(whole.numpy(), moved, draws.tolist(), strict=True):
            part = np.pad(one, [(0, 0), (2, 2), (2, 2)], **how)[:, top : top + H, left : left + W]
            np.testing.assert_array_equal(ours, part[..., ::-1] if flips else part)


def test_a_resized_mask_has_the_nearest_classes():
    x, y, draws = drawn(augment := ResizedCrop())
    images, masks = augment.apply_with_targets(x, y, draws, DenseTargets(True, None))
    assert images.equal(augment.apply(x, draws))
    for one, ours, (top, left, tall, wide, flips) in zip(y, masks, draws.tolist(), strict=True):
        rows = [top + int((row + 0.5) * tall / H) for row in range(H)]
        columns = [left + int((column + 0.5) * wide / W) for column in range(W)]
        assert ours.equal(one[:, rows][:, :, columns[::-1] if flips else columns])


def clients(target, sizes=(7, 3, 5)):
    images = (torch.randn(n, 1, H, W, generator=torch.Generator().manual_seed(n)) for n in sizes)
    return [(x.double(), target(x.double())) for x in images]


def signs(x):
    return (x[:, 0] > 0).long()


def run(model, examples, strategy=None, batch_size=4, **given):
    strategy = strategy or strategies.fedavg(0.5, 3)
    return fedlocal.simulate(model, examples, strategy, 2, batch_size, progress=False, **given)


def pixelwise(*weights):
    model = nn.Conv2d(1, len(weights), 1, bias=False).double()
    model.weight.data = torch.tensor(weights, dtype=torch.float64).reshape(-1, 1, 1, 1)
    return model


# Models that are right in every pixel, and whose loss on the padding would be log 2.
CERTAIN = {
    "default": (pixelwise(-1e9, 1e9), signs, None),
    "torch's class": (pixelwise(-1e9, 1e9), signs, nn.CrossEntropyLoss(ignore_index=255)),
    "torch's function": (pixelwise(-1e9, 1e9), signs, F.cross_entropy),
    "no ignored target": (pixelwise(-1e9, 1e9), signs, CrossEntropy([1.0, 2.0])),
    "binary": (pixelwise(1e9), lambda x: (x > 0).double(), BinaryCrossEntropy()),
    "binary integers": (pixelwise(1e9), lambda x: (x > 0).long(), BinaryCrossEntropy()),
    "numbers": (pixelwise(2.0), lambda x: 2 * x, MSE()),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", CERTAIN)
def test_a_model_that_is_right_has_no_loss_on_augmented_batches(name):
    model, target, loss = CERTAIN[name]
    result = run(model, clients(target), loss=loss, augment=CropFlip(2))
    assert [row["local_loss"] for row in result.history] == [0, 0]


def test_classes_that_are_stored_as_floats_are_not_interpolated():
    def distance_from_the_classes(output, target):
        return 0 * output.mean() + (target * (target - 2)).abs().mean()

    examples = clients(lambda x: 2 * (x > 0).double())
    result = run(pixelwise(1.0), examples, loss=distance_from_the_classes, augment=ResizedCrop())
    assert result.history[-1]["local_loss"] == 0


def test_numbers_are_resized_like_their_images():
    result = run(pixelwise(2.0), clients(lambda x: 2 * x), loss=MSE(), augment=ResizedCrop())
    assert result.history[-1]["local_loss"] == 0


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("given", [{"runtime": Vmapped(program="recorded")}, {"accumulate": 2}])
@pytest.mark.parametrize("augment", [CropFlip(2), ResizedCrop()])
def test_batched_and_accumulated_steps_equal_the_loop(augment, given):
    strategy = replace(strategies.fedavg(0.5), period=Epochs(2))
    arguments = pixelwise(0.3, -0.2), clients(signs), strategy
    ours = run(*arguments, augment=augment, **given)
    theirs = run(*arguments, augment=augment, runtime="loop")
    torch.testing.assert_close(ours.params, theirs.params, rtol=0, atol=1e-12)


def test_the_default_loss_of_masks_is_torchs():
    arguments = pixelwise(0.3, -0.2, 0.1), clients(signs)
    ours, theirs = run(*arguments), run(*arguments, loss=nn.CrossEntropyLoss())
    torch.testing.assert_close(ours.params, theirs.params, rtol=0, atol=1e-12)
    assert ours.history[-1]["train_loss"] == pytest.approx(theirs.history[-1]["train_loss"])


def test_as_many_classes_as_rows_and_columns_get_a_warning():
    examples = [(x[..., :2, :2], y[..., :2, :2]) for x, y in clients(signs)]
    with pytest.warns(UserWarning, match=r"last dimension .* loss\.class_dim=1"):
        run(pixelwise(0.3, -0.2), examples)


@dataclass(frozen=True)
class UpsideDown(CropFlip):
    def apply(self, x, draws):
        return x.flip(-2)


@dataclass(frozen=True)
class BothUpsideDown(UpsideDown, MovesTargets):
    def apply(self, x, draws):
        return super().apply(x, draws)

    def apply_with_targets(self, x, y, draws, targets):
        return x.flip(-2), y.flip(-2)


def test_a_users_augmentation_moves_masks_or_gets_a_warning():
    arguments = pixelwise(-1e9, 1e9), clients(signs)
    assert run(*arguments, augment=BothUpsideDown()).history[-1]["local_loss"] == 0
    with pytest.warns(UserWarning, match=r"leaves their targets \[6, 9\] in place.*MovesTargets"):
        run(*arguments, augment=UpsideDown())


def test_masks_of_another_size_are_refused():
    model = nn.Sequential(pixelwise(0.3, -0.2), nn.MaxPool2d(3))
    with pytest.raises(ValueError, match=r"leaves their targets \[2, 3\] in place"):
        run(model, clients(lambda x: signs(x)[:, ::3, ::3]), augment=CropFlip(2))


def test_advice_for_masks_and_one_logit_leads_to_a_run():
    with pytest.raises(ValueError, match="loss=bce"):
        run(pixelwise(1.0), clients(signs))
    with pytest.raises(ValueError, match=r"y\.unsqueeze\(1\)"):
        run(pixelwise(1.0), clients(signs), loss=BinaryCrossEntropy())
    examples = clients(lambda x: signs(x).unsqueeze(1))
    result = run(pixelwise(1.0), examples, loss=BinaryCrossEntropy(), test=examples[0])
    assert result.history[-1]["test_accuracy"] == 1


def test_a_backdoor_cannot_be_counted_on_masks():
    examples = clients(signs)
    with pytest.raises(ValueError, match=r"Backdoor .* a target of this run has shape \[6, 9\]"):
        run(pixelwise(0.3, -0.2), examples, test=examples[0], attack=Backdoor(clients=[0]))


def test_a_dict_of_boxes_is_refused_as_one():
    target = {"boxes": torch.tensor([[1.0, 1, 5, 5]]), "labels": torch.tensor([1])}
    with pytest.raises(ValueError, match=r"the targets are a dict.*forward=f"):
        run(pixelwise(1.0), [[(image, target) for image in torch.randn(3, 1, H, W)]])
