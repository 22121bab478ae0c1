"""The networks of published benchmarks, against plain PyTorch versions of their sources."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import Loop, LossContext, models, simulate
from strategies import fedavg

CIFAR = (3, 32, 32)


def seeded(make, *arguments, **named):
    torch.manual_seed(3)
    return make(*arguments, **named)


def test_a_random_logistic_regression_starts_as_a_linear_layer():
    ours, plain = seeded(models.logistic, (13,), 2, init="random"), seeded(nn.Linear, 13, 1)
    assert torch.equal(ours.linear.weight, plain.weight)
    assert torch.equal(ours.linear.bias, plain.bias)


@pytest.mark.parametrize(
    ("make", "count"),
    [
        (lambda: models.lenet5(CIFAR, 10, projection=256), 92_626),
        (lambda: models.vgg11_cifar(CIFAR, 10), 9_750_922),
        (lambda: models.cnn((1, 28, 28), 10, padding=False), 582_026),
        (lambda: models.cnn(CIFAR, 100, padding=False), 924_708),
        (lambda: models.dropout_cnn(CIFAR, 10, "pfl"), 1_626_442),
        (lambda: models.dropout_cnn((1, 28, 28), 62, "reddi"), 1_206_590),
        (lambda: models.resnet18_gn(CIFAR, 100, init="random"), 11_220_132),
        (lambda: models.char_lstm((80,), 80, 80), 819_920),
    ],
)
def test_parameter_counts(make, count):
    with torch.device("meta"):
        assert sum(p.numel() for p in make().parameters()) == count


def layers_of(model):
    return [layer for layer in model.modules() if isinstance(layer, nn.Conv2d | nn.Linear)]


def conv(x, layer, padding=0):
    return F.relu(F.conv2d(x, layer.weight, layer.bias, padding=padding))


@pytest.mark.extended
def test_moon_contrasts_the_outputs_of_the_projection_head():
    model, x = seeded(models.lenet5, CIFAR, 10, projection=256), torch.randn(4, *CIFAR)
    first, second, *dense, projection, last = layers_of(model)
    hidden = F.max_pool2d(conv(F.max_pool2d(conv(x, first), 2), second), 2).flatten(1)
    for layer in dense:
        hidden = F.relu(layer(hidden))
    seen = []

    def loss(output, target, context: LossContext):
        if context is not None:
            seen.append((output.detach(), context.features().detach()))
        return F.cross_entropy(output, target)

    clients = [(x[:1].expand(2, *CIFAR), torch.zeros(2, dtype=torch.int64))]
    simulate(model, clients, fedavg(0.1, 1), 1, batch_size=0, loss=loss, runtime=Loop())
    output, features = (each[0] for each in seen[0])
    assert torch.allclose(features, projection(hidden)[0], atol=1e-6) and features.min() < 0
    assert torch.allclose(output, last(features), atol=1e-6)


@pytest.mark.parametrize("side", [16, 19, 28])
def test_the_cnn_of_pfllib(side):
    model, x = seeded(models.cnn, (1, side, 22), 10, padding=False), torch.randn(2, 1, side, 22)
    first, second, dense, last = layers_of(model)
    hidden = F.max_pool2d(conv(F.max_pool2d(conv(x, first), 2), second), 2).flatten(1)
    assert torch.equal(model(x), last(F.relu(dense(hidden))))


@pytest.mark.parametrize("variant", ["pfl", "reddi"])
def test_the_cnn_with_dropout(variant):
    model, x = seeded(models.dropout_cnn, (1, 8, 8), 10, variant), torch.randn(2, 1, 8, 8)
    first, second, dense, last = layers_of(model)

    def plain():
        hidden = F.dropout(F.max_pool2d(conv(conv(x, first), second), 2), 0.25).flatten(1)
        return last(F.dropout(F.relu(dense(hidden)), 0.5))

    assert torch.equal(seeded(model, x), seeded(plain))


@pytest.mark.parametrize(("variant", "bound"), [("pfl", 3**0.5), ("reddi", 2 / 0.8796)])
def test_glorot_weights(variant, bound):
    _, second, dense, _ = layers_of(seeded(models.dropout_cnn, (1, 8, 8), 10, variant))
    for layer, fans in ((second, 9 * (32 + 64)), (dense, 256 + 128)):
        scaled = layer.weight.detach() / (2 / fans) ** 0.5
        assert scaled.std() == pytest.approx(1, abs=0.02)
        assert scaled.abs().max() == pytest.approx(bound, abs=0.01)
        assert layer.bias.any() == (variant == "pfl")


@pytest.mark.extended
def test_the_vgg_of_fednova():
    model, x = seeded(models.vgg11_cifar, CIFAR, 10), torch.randn(2, *CIFAR)
    *convolutions, first, second, last = layers_of(model)

    def plain(x):
        for index, layer in enumerate(convolutions):
            x = conv(x, layer, padding=1)
            x = F.max_pool2d(x, 2) if index in (0, 1, 3, 5, 7) else x
        return last(F.relu(second(F.dropout(F.relu(first(F.dropout(x.flatten(1))))))))

    assert torch.equal(seeded(model, x), seeded(plain, x))
    for layer in convolutions:
        he = (2 / (9 * layer.out_channels)) ** 0.5
        assert layer.weight.detach().std() == pytest.approx(he, rel=0.05) and not layer.bias.any()


@pytest.mark.extended
def test_the_resnet_of_fedmlb_starts_as_pytorchs_layers():
    for layer in layers_of(seeded(models.resnet18_gn, CIFAR, 100, init="random")):
        bound = layer.weight[0].numel() ** -0.5
        assert layer.weight.detach().abs().max() == pytest.approx(bound, rel=0.01)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda: models.dropout_cnn(CIFAR, 2, "keras"),
            "model dropout_cnn: variant must be bucketing, pfl or reddi, got 'keras'",
        ),
        (
            lambda: models.resnet18_gn(CIFAR, 2, init="zeros"),
            "model resnet18_gn: init must be he or random, got 'zeros'",
        ),
        (
            lambda: models.lenet5(CIFAR, 2, projection=0),
            "model lenet5: projection must be at least 1, got 0",
        ),
        (
            lambda: models.vgg11_cifar((1, 28, 28), 2),
            "model vgg11_cifar needs images of at least 32x32 pixels, got 28x28; use model=cnn or"
            " model=mlp",
        ),
        (
            lambda: models.cnn((1, 8, 8), 2, padding=False),
            "model cnn needs images of at least 16x16 pixels, got 8x8; use model.padding=true or"
            " model=mlp",
        ),
        (
            lambda: models.logistic((3,), 2, init="ones"),
            "model logistic: init must be zeros or random, got 'ones'",
        ),
    ],
)
def test_refusals(make, message):
    with pytest.raises(ValueError) as error:
        make()
    assert str(error.value) == message
