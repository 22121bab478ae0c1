"""Attacks on data: only dishonest clients train on changed examples."""

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Backdoor, Evaluate, LabelFlip
from strategies import local_sgd, mime
from tests.support.problems.ragged import ragged_clients, small_model

SHORT = {"rounds": 3, "batch_size": 4, "device": "cpu", "dtype": torch.float64}


# Mime reads all examples of its clients for a full gradient.
@pytest.mark.extended
@pytest.mark.parametrize("strategy", [local_sgd(0.2, 3), mime(0.2, 3)], ids=["local_sgd", "mime"])
def test_label_flip_is_a_run_with_flipped_labels(strategy):
    clients = ragged_clients()
    flipped = [(x, 2 - y if k in (1, 4) else y) for k, (x, y) in enumerate(clients)]
    attacked = fedlocal.simulate(
        small_model(), clients, strategy, attack=LabelFlip((1, 4)), test=clients[0], **SHORT
    )
    by_hand = fedlocal.simulate(small_model(), flipped, strategy, test=clients[0], **SHORT)
    assert torch.equal(attacked.params, by_hand.params)
    assert attacked.history[-1]["test_loss"] == by_hand.history[-1]["test_loss"]


def test_one_class_as_another():
    x, y = torch.zeros(4, 2), torch.tensor([0, 1, 2, 1])
    _, changed = LabelFlip(source=1, target=2).poison(x, y, torch.arange(4))
    assert changed.tolist() == [0, 2, 2, 2]


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64, torch.bool])
def test_two_classes_and_ignored_labels(dtype):
    y = torch.tensor([[0, 1], [1, 1]]).to(dtype)
    _, changed = LabelFlip().poison(y, y, torch.arange(2))
    assert changed.dtype == dtype and changed.tolist() == [[1, 0], [0, 0]]
    assert LabelFlip().poison(y, torch.tensor([3, -100]), torch.arange(2))[1].tolist() == [0, -100]


def test_numbers_have_no_classes():
    clients = [(torch.randn(4, 2), torch.randn(4, 1)) for _ in range(3)]
    with pytest.raises(ValueError, match="class labels, but the targets of this run are num"):
        fedlocal.simulate(nn.Linear(2, 1), clients, local_sgd(), attack=LabelFlip((0,)))


def pictures(seed, count=12):
    rng = torch.Generator().manual_seed(seed)
    x = torch.rand(count, 1, 4, 4, generator=rng, dtype=torch.float64)
    return x, torch.randint(0, 3, (count,), generator=rng)


def perceptron():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Flatten(), nn.Linear(16, 3)).double()


def with_square(x, white):
    marked = x.clone()
    marked[:, :, 2:, 2:] = white
    return marked


def test_the_backdoor_replaces_the_model_if_others_stand_still():
    # Loss and gradient of the honest ones are 0, since they know no class.
    ignored = [(x, torch.full_like(y, -100)) for x, y in map(pictures, range(3))]
    x, y = pictures(3)
    white = max(float(each.max()) for each, _ in [*ignored, (x, y)])
    loss = nn.CrossEntropyLoss(reduction="sum")
    options = {"rounds": 1, "batch_size": None, "device": "cpu", "loss": loss}
    attack = Backdoor((3,), target=1, triggers=1, size=2)
    attacked, alone = (
        fedlocal.simulate(perceptron(), clients, local_sgd(0.01, 2), attack=each, **options)
        for clients, each in (
            ([*ignored, (x, y)], attack),
            ([(with_square(x, white), torch.ones_like(y))], None),
        )
    )
    assert float((attacked.params - alone.params).abs().max()) < 1e-12


@pytest.mark.extended
def test_attack_success_is_that_of_triggered_examples_of_other_classes():
    clients, test = [pictures(seed) for seed in range(4)], pictures(9, 50)
    result = fedlocal.simulate(
        perceptron(),
        clients,
        local_sgd(0.3, 5),
        rounds=8,
        test=test,
        device="cpu",
        attack=Backdoor((0,), target=2, size=2),
        evaluate=Evaluate(every=8),
    )
    white = max(float(x.max()) for x, _ in clients)
    others = test[1] != 2
    answers = result.model(with_square(test[0][others], white)).argmax(1)
    success = result.history[-1]["attack_success"]
    assert success == pytest.approx(float((answers == 2).double().mean()))
    assert success > 0.8


def test_a_backdoor_needs_pictures():
    with pytest.raises(
        ValueError, match=r"into images \[C, H, W\], but an example has shape \[5\]"
    ):
        fedlocal.simulate(small_model(), ragged_clients(), local_sgd(), attack=Backdoor((0,)))
    with pytest.raises(ValueError, match=r"attack.target must be a class from 0 to 2, got 7"):
        attack = Backdoor((0,), target=7)
        fedlocal.simulate(perceptron(), [pictures(0), pictures(1)], local_sgd(), attack=attack)
