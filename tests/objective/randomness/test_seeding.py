"""Random functions in a model: the same in every runtime, off in evaluation, right in law."""

import math
import random
from collections.abc import Callable

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torchvision.ops import StochasticDepth

from fedlocal import Vmapped, simulate
from fedlocal.objective.randomness.random_ops import KeyedStream
from fedlocal.objective.randomness.seeding import KeyedRandomMode
from fedlocal.vectors.rng import Purpose, derive_step_seeds
from strategies import mime
from tests.support.choices import sample
from tests.support.equal_weights import local_sgd
from tests.support.usercode import plain

# torch says of some of its layers that it has no fast rule for many at once.
pytestmark = pytest.mark.filterwarnings("ignore:There is a performance drop")

RUNTIMES = {
    "one": Vmapped(clients_per_batch=1),
    "two": Vmapped(clients_per_batch=2),
    "all": Vmapped(program="direct"),
    "recorded": Vmapped(program="recorded"),
}


class Noise(nn.Module):
    """What a function makes of the input in train mode."""

    def __init__(self, function: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.function = function

    def forward(self, x: Tensor) -> Tensor:
        return self.function(x) if self.training else x


class Attention(nn.Module):
    """Self-attention that drops weights, of the rows of an example."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.MultiheadAttention(4, 2, dropout=0.3, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        return self.body(x, x, x)[0]


def dense(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), *middle, nn.Linear(8, 3))


def shaped(shape: tuple[int, ...], *middle: nn.Module) -> nn.Module:
    return dense(nn.Unflatten(1, shape), *middle, nn.Flatten())


def dropped_attention(x: Tensor) -> Tensor:
    return F.scaled_dot_product_attention(x, x, x, dropout_p=0.4)


MODELS: dict[str, Callable[[], nn.Module]] = {
    "dropout": lambda: dense(nn.Dropout(0.3)),
    "dropout_in_place": lambda: dense(nn.Dropout(0.3, inplace=True), nn.Tanh()),
    "dropout_1d": lambda: shaped((4, 2), nn.Dropout1d(0.4)),
    "dropout_2d": lambda: shaped((2, 2, 2), nn.Dropout2d(0.4)),
    "dropout_3d": lambda: shaped((4, 2, 1, 1), nn.Dropout3d(0.4)),
    "alpha_dropout": lambda: dense(nn.SELU(), nn.AlphaDropout(0.3)),
    "feature_alpha_dropout": lambda: shaped((4, 2), nn.SELU(), nn.FeatureAlphaDropout(0.3)),
    "attention": lambda: shaped((2, 4), Attention()),
    "dot_product": lambda: shaped((2, 4), Noise(dropped_attention)),
    "gumbel": lambda: dense(Noise(lambda x: F.gumbel_softmax(x, tau=0.7))),
    "rand": lambda: dense(Noise(lambda x: x * torch.rand(x.shape, dtype=x.dtype))),
    "rand_like": lambda: dense(Noise(lambda x: x * torch.rand_like(x))),
    "bernoulli": lambda: dense(Noise(lambda x: x * torch.bernoulli(torch.full_like(x, 0.6)))),
    "bernoulli_": lambda: dense(Noise(lambda x: x * torch.empty_like(x).bernoulli_(0.6))),
    "uniform_": lambda: dense(Noise(lambda x: x * torch.empty_like(x).uniform_(0.5, 1.5))),
    "randint": lambda: dense(Noise(lambda x: x + torch.randint(0, 3, x.shape))),
    "depth": lambda: dense(StochasticDepth(0.4, "row")),
    "depth_of_batch": lambda: dense(StochasticDepth(0.4, "batch")),
}


class Recurrent(nn.Module):
    """An LSTM that drops between its layers, inside one function of torch."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.LSTM(4, 8, num_layers=2, dropout=0.3, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(x[:, None])[0][:, -1])


class Checkpointed(nn.Module):
    """Drops again in the backward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Tanh())
        self.head = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(checkpoint(self.body, x, use_reentrant=False))


def poisson(x: Tensor) -> Tensor:
    return x * torch.poisson(torch.ones_like(x))


def gamma(x: Tensor) -> Tensor:
    return x * torch.distributions.Gamma(torch.ones_like(x), 2.0).rsample()


# Models that draw otherwise, and the function that is named.
UNKEYED: dict[str, tuple[Callable[[], nn.Module], str]] = {
    "lstm": (Recurrent, "lstm"),
    "checkpoint": (Checkpointed, "the backward pass"),
    "rrelu": (lambda: dense(nn.Dropout(0.3), nn.RReLU()), "rrelu"),
    "poisson": (lambda: dense(Noise(poisson)), "poisson"),
    "gamma": (lambda: dense(Noise(gamma)), "_standard_gamma"),
}


def clients() -> plain.Pairs:
    rng = torch.Generator().manual_seed(3)
    return [
        (
            torch.randn(n, 4, generator=rng, dtype=torch.float64),
            torch.randint(0, 3, (n,), generator=rng),
        )
        for n in (5, 17, 17, 40)
    ]


def trained(make, runtime, seed: int = 0, rounds: int = 2, method=None, **options):
    return simulate(
        plain.seeded(make),
        clients(),
        method or local_sgd(0.05, 2),
        rounds=rounds,
        batch_size=8,
        seed=seed,
        runtime=runtime,
        device="cpu",
        **options,
    )


@pytest.mark.extended
@pytest.mark.parametrize("name", sample(MODELS, 7))
def test_every_runtime_draws_the_same(name):
    loop = trained(MODELS[name], "loop")
    apart = {
        runtime: float((trained(MODELS[name], chosen).params - loop.params).abs().max())
        for runtime, chosen in RUNTIMES.items()
    }
    assert max(apart.values()) <= 1e-12, apart
    # Off in evaluation, so that the loss is that of the model without it.
    x, y = (torch.cat(parts) for parts in zip(*clients(), strict=True))
    with torch.no_grad():
        whole = float(F.cross_entropy(loop.model(x), y))
    assert loop.history[-1]["train_loss"] == pytest.approx(whole, rel=1e-13)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("name", UNKEYED)
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_other_functions_draw_from_seeded_generators(name, runtime, tmp_path):
    make, function = UNKEYED[name]
    before = torch.get_rng_state()
    loop = trained(make, "loop")
    assert torch.equal(torch.get_rng_state(), before)
    assert torch.equal(trained(make, RUNTIMES[runtime]).params, loop.params)
    says = f"one client at a time: the random numbers of {function} come from torch's own generator"
    assert says in trained(make, "vmapped", rounds=1, resume=tmp_path).executor
    torch.rand(1)
    assert torch.equal(trained(make, "vmapped", resume=tmp_path).params, loop.params)


@pytest.mark.extended
@pytest.mark.parametrize("name", UNKEYED)
def test_a_gradient_is_that_of_a_plain_loop_with_its_seed(name):
    make, _ = UNKEYED[name]
    x, y = clients()[0]
    options = {"batch_size": None, "seed": 3, "runtime": "loop", "device": "cpu"}
    ours = simulate(plain.seeded(make), [(x, y)], local_sgd(0.05, 1), rounds=1, **options)
    model = plain.seeded(make)
    with torch.random.fork_rng():
        torch.manual_seed(int(derive_step_seeds(3, Purpose.FORWARD, np.array([0]), 0, 1)[0, 0]))
        F.cross_entropy(model(x), y).backward()
    moved = torch.cat([(p - 0.05 * p.grad).flatten() for p in model.parameters()])
    assert torch.allclose(ours.params, moved, rtol=0, atol=1e-15)


@pytest.mark.extended
def test_full_gradients_are_drawn_one_client_at_a_time():
    """The first gradients of a control variate come before the first cohort."""
    results = [trained(Recurrent, runtime, method=mime(0.05, 2)) for runtime in ("loop", "vmapped")]
    assert torch.equal(*(result.params for result in results))


@pytest.mark.extended
def test_a_loss_draws_the_same_in_every_evaluation():
    def noisy(output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output + 0.5 * torch.randn_like(output), target)

    runs = [trained(lambda: dense(nn.Tanh()), "vmapped", loss=noisy) for _ in range(2)]
    assert runs[0].history[-1]["train_loss"] == runs[1].history[-1]["train_loss"]


@pytest.mark.extended
def test_draws_differ_between_seeds_with_the_same_batches():
    """With full batches a seed changes nothing but the draws."""

    def of(make, seed: int) -> Tensor:
        options = {"batch_size": None, "seed": seed, "runtime": "loop", "device": "cpu"}
        model, pairs = plain.seeded(make), clients()[:2]
        return simulate(model, pairs, local_sgd(0.05, 1), rounds=1, **options).params

    alike = [
        name for name, make in MODELS.items() if float((of(make, 0) - of(make, 1)).abs().max()) == 0
    ]
    assert alike == []
    assert torch.equal(of(lambda: dense(nn.Tanh()), 0), of(lambda: dense(nn.Tanh()), 1))


def test_clients_and_steps_have_draws_of_their_own():
    """Clients with equal data end apart, and a second step draws another mask than the first."""
    x, y = clients()[1]
    model = plain.seeded(MODELS["dropout"])
    result = simulate(
        model,
        [(x, y), (x, y)],
        local_sgd(0.05, 3),
        rounds=1,
        batch_size=None,
        device="cpu",
        personal=["2"],
    )
    own = result.client_states.personal.params
    assert float((own[0] - own[1]).abs().max()) > 1e-4


N = 40_000
ONES = torch.ones(N, 1, 1, dtype=torch.float64)


def drawn(function: Callable[[], Tensor], key: int = 7) -> Tensor:
    with KeyedRandomMode(torch.tensor(key)):
        return function().double()


# Mean and variance of each draw.
LAWS: dict[str, tuple[Callable[[], Tensor], float, float]] = {
    "dropout": (lambda: F.dropout(ONES, 0.3), 1, 0.3 / 0.7),
    "dropout_1d": (lambda: F.dropout1d(ONES, 0.3), 1, 0.3 / 0.7),
    "dropout_2d": (lambda: F.dropout2d(ONES[..., None], 0.3), 1, 0.3 / 0.7),
    "dropout_3d": (lambda: F.dropout3d(ONES[..., None, None], 0.3), 1, 0.3 / 0.7),
    "rand": (lambda: torch.rand(N), 1 / 2, 1 / 12),
    "rand_double": (lambda: torch.rand(N, dtype=torch.float64), 1 / 2, 1 / 12),
    "randn_bf16": (lambda: torch.randn(N, dtype=torch.bfloat16), 0, 1),
    "normal_half": (lambda: torch.empty(N, dtype=torch.float16).normal_(1, 2), 1, 4),
    "bernoulli": (lambda: torch.bernoulli(0.2 * ONES), 0.2, 0.16),
    "randint": (lambda: torch.randint(2, 7, (N,)), 4, 2),
    "uniform_": (lambda: torch.empty(N).uniform_(-1, 3), 1, 16 / 12),
    "uniform_from": (lambda: torch.empty(N).uniform_(-3), -1, 16 / 12),
    "exponential_": (lambda: torch.empty(N).exponential_(2.0), 1 / 2, 1 / 4),
    "depth": (lambda: StochasticDepth(0.25, "row")(ONES), 1, 1 / 3),
}


@pytest.mark.parametrize("name", LAWS)
def test_laws(name):
    draw, mean, variance = LAWS[name]
    values = drawn(draw)
    assert values.numel() == N
    # Five standard errors of a mean, and of a variance with a generous fourth moment.
    assert abs(float(values.mean()) - mean) < 5 * math.sqrt(variance / N)
    assert float(values.var()) == pytest.approx(variance, rel=0.06)
    assert torch.equal(values, drawn(draw)) and not torch.equal(values, drawn(draw, key=8))


@pytest.mark.extended
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_no_draw_is_at_the_end_of_its_range(dtype, monkeypatch):
    """All bits set are the largest uniform number, and none the smallest."""
    for bits in (0, 2**53 - 1):
        monkeypatch.setattr(
            KeyedStream, "draw_bits", lambda self, shape, bits=bits: torch.full(shape, bits)
        )
        assert 0 <= drawn(lambda: torch.rand(3, dtype=dtype)).max() < 1
        assert drawn(lambda: torch.randn(3, dtype=dtype)).isfinite().all()
        exponential = drawn(lambda: torch.empty(3, dtype=dtype).exponential_())
        assert exponential.log().isfinite().all()
        assert drawn(lambda: F.gumbel_softmax(torch.zeros(3, 2, dtype=dtype))).isfinite().all()


def test_alpha_dropout_keeps_mean_and_variance():
    rng = torch.Generator().manual_seed(1)
    x = torch.randn(N, generator=rng, dtype=torch.float64)
    values = drawn(lambda: F.alpha_dropout(x, 0.4, training=True))
    assert float(values.mean()) == pytest.approx(0, abs=0.03)
    assert float(values.var()) == pytest.approx(1, abs=0.05)


def test_whole_channels_are_dropped():
    values = drawn(lambda: F.dropout2d(torch.ones(500, 8, 3, 3), 0.3)).reshape(500 * 8, 9)
    assert bool((values == values[:, :1]).all())
    assert float((values[:, 0] == 0).double().mean()) == pytest.approx(0.3, abs=0.04)


def test_gumbel_softmax_draws_the_shares():
    logits = torch.tensor([0.2, 0.5, 0.3], dtype=torch.float64).log().expand(N, 3)
    hard = drawn(lambda: F.gumbel_softmax(logits, hard=True))
    assert torch.allclose(hard.mean(0), logits[0].exp(), atol=5 * 0.5 / math.sqrt(N))


class Counting(nn.Linear):
    """Remembers in an attribute how often it was called."""

    calls = 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        return super().forward(x) / self.calls


GENERATOR = torch.Generator()
REFUSED = {
    "python": (
        lambda: dense(Noise(lambda x: x * random.random())),
        "the model or the loss draws from Python's random, which a run cannot reproduce",
    ),
    "numpy": (
        lambda: dense(Noise(lambda x: x * np.random.rand())),
        r"the model or the loss draws from numpy\.random, which a run cannot reproduce",
    ),
    "counter": (lambda: Counting(4, 3), "the model or the loss keeps state"),
    "generator": (
        lambda: dense(
            Noise(lambda x: x * torch.rand(x.shape, generator=GENERATOR, dtype=torch.float64))
        ),
        "draws from a torch.Generator of its own",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("name", REFUSED)
def test_refused_in_one_line(name, runtime):
    make, says = REFUSED[name]
    with pytest.raises(ValueError, match=says) as caught:
        trained(make, runtime, rounds=1)
    assert "\n" not in str(caught.value)
