"""A subclass keeps the names of fields that its base class gained in a later release."""

import pickle
from dataclasses import dataclass, field, make_dataclass, replace

import numpy as np
import pytest
import torch

from fedlocal import simulate
from fedlocal.config.build import build
from fedlocal.config.compose import compose
from fedlocal.objective.augment import CropFlip
from fedlocal.runs.slot_trainer import SlotTrainer
from fedlocal.slots.period import Epochs
from strategies import fedavg

IMAGES = torch.rand(20, 1, 6, 6, generator=torch.Generator().manual_seed(0))


def augmented(augment):
    draws = augment.draw(np.random.default_rng(0), 1, len(IMAGES), (6, 6))[0]
    augment.check(IMAGES)
    return augment.apply(IMAGES, torch.from_numpy(draws))


@dataclass(frozen=True)
class Turned(CropFlip):
    brightness: float = 1.0
    rotation: int = 1

    def apply(self, x, draws):
        return self.brightness * super().apply(x, draws).rot90(self.rotation, (2, 3))


@dataclass(frozen=True)
class Tilted(CropFlip):
    rotation: float = 30.0


@pytest.mark.extended
def test_the_name_of_a_field_does_not_change_the_model():
    @dataclass(frozen=True)
    class Renamed(CropFlip):
        quarters: int = 1

        def apply(self, x, draws):
            return super().apply(x, draws).rot90(self.quarters, (2, 3))

    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(36, 2))
    clients = [(IMAGES, torch.arange(20) % 2)] * 2
    ours, other = (
        simulate(model, clients, fedavg(0.1, 2), 2, 4, device="cpu", augment=kind()).params
        for kind in (Turned, Renamed)
    )
    assert torch.equal(ours, other)


@pytest.mark.parametrize("method", ["apply", "draw"])
@pytest.mark.parametrize(
    ("name", "value"),
    [("rotation", -90), ("fill", "mean"), ("padding_mode", "edge"), ("crop_probability", 0.1)],
)
def test_the_base_class_ignores_an_own_field(name, value, method):
    def forward(self, *arguments):
        assert value in (self.rotation, self.fill, self.padding_mode, self.crop_probability)
        return getattr(CropFlip, method)(self, *arguments)

    own = [(name, object, field(default=value))]
    kind = make_dataclass("Mine", own, bases=(CropFlip,), namespace={method: forward}, frozen=True)
    assert getattr(kind(), name) == value
    assert torch.equal(augmented(kind()), augmented(CropFlip()))


def test_own_fields_keep_their_positions_and_the_other_fields_their_meaning():
    turned = pickle.loads(pickle.dumps(Turned(2, False, 0.5, 3, padding_mode="reflect")))
    expected = 0.5 * augmented(CropFlip(2, False, padding_mode="reflect")).rot90(3, (2, 3))
    assert torch.equal(augmented(turned), expected)
    assert replace(turned, rotation=2).rotation == 2


def test_a_method_a_property_and_a_constant_stay_the_subclasses(caplog):
    class Cutout(CropFlip):
        rotation = 2

        @property
        def crop_probability(self):
            return 0.25

        def fill(self, x):
            return x + self.crop_probability

        def apply(self, x, draws):
            return self.fill(super().apply(x, draws)).rot90(self.rotation, (2, 3))

    assert torch.equal(augmented(Cutout()), (augmented(CropFlip()) + 0.25).rot90(2, (2, 3)))
    (warning,) = caplog.messages
    assert "Cutout defines and reads rotation" in warning and "pass rotation=..." in warning


def test_a_default_alone_and_an_argument_rotate():
    class Brighter(Tilted):
        def apply(self, x, draws):
            return 2 * super().apply(x, draws)

    expected = augmented(CropFlip(rotation=30.0))
    assert not torch.equal(expected, augmented(CropFlip()))
    assert torch.equal(augmented(Tilted()), expected)
    assert torch.equal(augmented(Brighter()), 2 * expected)


@pytest.mark.parametrize("slots", [False, True])
def test_a_field_that_the_subclass_does_not_read_is_inherited(caplog, slots):
    @dataclass(frozen=True, slots=slots)
    class Unread(CropFlip):
        rotation: float = 30.0

        def apply(self, x, draws):
            return -CropFlip.apply(self, x, draws)

    class Child(Unread):
        pass

    assert torch.equal(augmented(Unread()), -augmented(CropFlip(rotation=30.0)))
    assert torch.equal(augmented(Child(rotation=60.0)), -augmented(CropFlip(rotation=60.0)))
    assert not caplog.text


def get_rotation(augment):
    return augment.rotation


@pytest.mark.parametrize(
    "reader",
    [
        property(get_rotation),
        torch.no_grad()(get_rotation),
        lambda self: [self.rotation for _ in range(2)],
        lambda self: getattr(self, "rotation", 0),
        lambda self: 2 * get_rotation(self),
    ],
)
def test_an_indirect_read_keeps_the_field_from_the_base_class(reader, caplog):
    @dataclass(frozen=True)
    class Indirect(CropFlip):
        rotation: int = 30
        read = reader

        def apply(self, x, draws):
            return -super().apply(x, draws)

    assert torch.equal(augmented(Indirect()), -augmented(CropFlip()))
    assert "Indirect defines and reads rotation" in caplog.text


@dataclass(frozen=True)
class Longer(Epochs):
    max_epochs: int | None = 4

    def steps(self, state, round_index, epoch):
        return super().steps(state, round_index, epoch) + 1


def test_a_subclass_of_epochs_inherits_max_epochs():
    assert Longer(1).steps((), 0, np.array([2.0]))[0] == 9


@pytest.mark.extended
@pytest.mark.parametrize(
    ("version", "most", "warns"),
    [("0.6.0", 4, True), ("0.5.0", 4, False), ("0.6.0", "null", False)],
)
def test_a_stored_run_warns_if_its_field_was_ignored(version, most, warns):
    period = f"period=epochs period._target_={__name__}.Longer period.max_epochs={most}"
    sim = build(compose(f"strategy=fedavg K=2 model=logistic {period}").cfg).simulation
    warnings = SlotTrainer(sim).begin(version=version).warnings
    assert any("versions before 0.7 had faults" in one for one in warnings) == warns


def test_a_subclass_of_epochs_keeps_max_epochs():
    @dataclass(frozen=True)
    class Growing(Epochs):
        max_epochs: float = 2.5

        def steps(self, state, round_index, epoch):
            times = min(1 + round_index, self.max_epochs / self.epochs)
            return super().steps(state, round_index, times * epoch)

    assert [Growing(0.5).steps((), at, np.array([4.0]))[0] for at in (0, 1, 9)] == [2, 4, 10]
