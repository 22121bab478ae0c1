"""With `forward`, the default loss skips the target -100 of tensors."""

import pytest
import torch
from torch.nn.functional import cross_entropy

import fedlocal
from strategies import fedavg


@pytest.mark.extended
@pytest.mark.parametrize("kind", [fedavg, fedlocal.Method])
@pytest.mark.parametrize(
    ("shape", "pads_training"), [((8,), True), ((8, 6), True), ((8, 2, 3), True), ((8, 6), False)]
)
def test_padded_tensors_give_the_step_and_scores_of_torch(kind, shape, pads_training):
    torch.manual_seed(0)
    x = torch.randint(20, shape)
    padded = torch.where(x < 8, -100, x % 5)
    y = padded if pads_training else x % 5
    model = torch.nn.Embedding(20, 5).double()
    result = fedlocal.simulate(
        model,
        [(x, y)],
        kind(lr=1.0, period=1),
        1,
        test=(x, padded),
        forward=lambda model, batch: (model(batch[0]), batch[1]),
    )
    cross_entropy(model(x).movedim(-1, 1), y).backward()
    logits = (model.weight - model.weight.grad).detach()[x[x >= 8]]
    targets = padded[x >= 8]
    row = result.history[-1]
    assert row["test_loss"] == pytest.approx(cross_entropy(logits, targets).item(), abs=1e-12)
    assert row["test_accuracy"] == pytest.approx((logits.argmax(1) == targets).double().mean())
