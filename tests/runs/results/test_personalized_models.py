"""Models of the clients' own: what comes out of a run is what it evaluated."""

import pickle
from copy import deepcopy
from dataclasses import dataclass, replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, AdamW

import fedlocal
from fedlocal import Checkpointing
from fedlocal.slots import Companion
from fedlocal.slots.period import FixedTime
from strategies import apfl, diloco, ditto, fedavg, fedsam, local_sgd, mime
from tests.support.choices import in_one_item, sample
from tests.support.problems.ragged import ragged_clients, small_model
from tests.support.strategies_in_conf import ANY_MODEL, strategy_of

pytestmark = pytest.mark.extended

TESTS = [(x + 0.1, y) for x, y in ragged_clients()]


@dataclass(frozen=True)
class Adapted(Companion):
    """The shared model after some steps."""

    tuning_steps: int = 3  # type: ignore[assignment]
    tuning_lr: float | None = 0.2  # type: ignore[assignment]

    def init(self, x):
        return ()

    def model(self, state, received):
        return received


def normalised() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))


def simulate(strategy, model=small_model, **options):
    clients = [(x.double(), y) for x, y in ragged_clients()]
    tests = [(x.double(), y) for x, y in TESTS]
    options = {"rounds": 3, "batch_size": 6, "client_test": tests, "seed": 3} | options
    return fedlocal.simulate(model().double(), clients, strategy, progress=False, **options)


def losses(models) -> list[float]:
    with torch.no_grad():
        pairs = zip(models, TESTS, strict=True)
        return [float(cross_entropy(model(x.double()), y)) for model, (x, y) in pairs]


STRATEGIES = {
    "ditto": ditto(0.1, 3),
    "adapted": replace(local_sgd(0.1, 3, weights="uniform"), companion=Adapted()),
}


@pytest.mark.each_value
@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize(
    ("model", "options"),
    [
        (small_model, {}),
        (small_model, {"personal": ["2.*"], "participation": 0.4}),
        (normalised, {"buffers": "average"}),
        (normalised, {"buffers": "personal", "runtime": "loop"}),
    ],
)
def test_each_client_has_the_model_that_was_evaluated(name, model, options):
    result = simulate(STRATEGIES[name], model, **options)
    models = [result.client_model(k) for k in range(5)]
    assert losses(models) == pytest.approx([one["loss"] for one in result.client_scores], abs=1e-12)
    assert losses([result.model] * 5) != pytest.approx(losses(models), abs=1e-3)
    named = result.personal_tensors()
    for k, own in enumerate(models):
        assert named.keys() <= own.state_dict().keys()
        assert {*named} >= {name for name, _ in own.named_parameters()}
        for key, rows in named.items():
            assert torch.allclose(rows[k], own.state_dict()[key], atol=1e-12)


ALONE = [name for name in ANY_MODEL if strategy_of(name).companion is None]


@pytest.mark.each_value
@pytest.mark.parametrize("name", sample(ALONE, 6))
@pytest.mark.parametrize("companion", [ditto().companion, apfl().companion, Adapted()])
def test_a_companion_stands_beside_any_method(name, companion):
    strategy = strategy_of(name, "lr=0.05")
    result = simulate(strategy, companion=companion)
    alone = simulate(strategy)
    if isinstance(strategy.period, FixedTime) and not isinstance(companion, Adapted):
        # The clock charges each step for the companion's gradient, so fewer steps fit.
        assert result.history[-1]["local_steps"] < alone.history[-1]["local_steps"]
    else:
        assert torch.equal(result.params, alone.params)
    expected = [one["loss"] for one in result.client_scores]
    assert losses([result.client_model(k) for k in range(5)]) == pytest.approx(expected, abs=1e-12)


def test_two_companions_are_refused():
    message = r"companion=Adapted\(.* would replace Ditto\(.*, which is part of this method"
    with pytest.raises(ValueError, match=message):
        simulate(STRATEGIES["ditto"], companion=Adapted())
    with pytest.raises(ValueError, match=r"companion is a whole method; .*ditto\(\)\.companion"):
        simulate(local_sgd(), companion=ditto())


def test_the_shared_model_stays_what_it_is(tmp_path):
    result, plain = simulate(STRATEGIES["ditto"]), simulate(fedavg(0.1, 3))
    assert torch.equal(result.params, plain.params)
    assert torch.equal(result.model[0].weight, plain.model[0].weight)
    assert plain.personal_tensors() == {}
    result.save(tmp_path)
    files = load_file(tmp_path / "model.safetensors"), load_file(tmp_path / "personal.safetensors")
    assert torch.equal(files[0]["0.weight"], plain.model[0].weight)
    assert torch.equal(files[1]["0.weight"][2], result.client_model(2)[0].weight)


@pytest.mark.parametrize("name", ["local_only", "ifca", "fedproto", "d_psgd", "sgp"])
def test_a_run_folder_has_the_tested_models(name, tmp_path):
    evaluate = fedlocal.Evaluate(clients=True)
    result = simulate(strategy_of(name, "lr=0.2"), evaluate=evaluate)
    result.save(tmp_path)
    user, models = small_model().double(), []
    wanted = [key for key, _ in user.named_parameters()]
    user.load_state_dict(load_file(tmp_path / "model.safetensors"))
    personal = load_file(tmp_path / "personal.safetensors")
    for k in range(5):
        user.load_state_dict({key: rows[k] for key, rows in personal.items()})
        models.append(deepcopy(user))
        assert [key for key, _ in result.client_model(k).named_parameters()] == wanted
    assert losses(models) == pytest.approx([one["loss"] for one in result.client_scores], abs=1e-12)
    x, y = TESTS[0][0][:6].double(), TESTS[0][1][:6]
    adapted = result.adapted_model(x, y, steps=1, lr=0.3, client=1)
    assert torch.allclose(adapted(x), by_hand(models[1], x, y, 1, 0.3)(x), atol=1e-12)


@pytest.mark.parametrize("name", STRATEGIES)
def test_the_best_round_has_its_own_models(name, tmp_path):
    best = Checkpointing(best="client_loss_mean", mode="max")
    result = simulate(STRATEGIES[name], checkpoint=best)
    assert result.best is not None and len(result.best.history) == 1
    first = simulate(STRATEGIES[name], rounds=1)
    assert losses([result.best.client_model(k) for k in range(5)]) == losses(
        [first.client_model(k) for k in range(5)]
    )
    assert result.best.client_scores == first.client_scores
    result.save(tmp_path)
    rows = load_file(tmp_path / "personal.best.safetensors")["2.weight"]
    assert torch.allclose(rows[1], result.best.client_model(1)[2].weight, atol=1e-12)


def by_hand(model, x, y, steps, lr, kind=SGD, **options) -> nn.Module:
    model = deepcopy(model).train()
    optimiser = kind(model.parameters(), lr=lr, **options)
    for _ in range(steps):
        optimiser.zero_grad()
        cross_entropy(model(x), y).backward()
        optimiser.step()
    return model.eval()


@pytest.mark.each_value
@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize(
    ("model", "options"),
    [(small_model, {"personal": ["2.*"]}), (normalised, {}), (normalised, {"buffers": "personal"})],
)
def test_a_new_client_adapts_a_model_to_its_examples(name, model, options):
    result = simulate(STRATEGIES[name], model, batch_size=None, **options)
    x, y = TESTS[2][0].double()[:8] * 2, TESTS[2][1][:8]
    for begin, client in ((result.model, None), (result.client_model(1), 1)):
        adapted = result.adapted_model(x, y, steps=4, lr=0.3, client=client)
        expected = by_hand(begin, x, y, 4, 0.3).state_dict()
        for key, value in adapted.state_dict().items():
            if "num_batches" not in key:
                assert torch.allclose(value, expected[key], atol=1e-12), key
        assert not adapted.training
    as_trained = result.adapted_model(x.numpy(), y.numpy(), steps=4)
    assert torch.allclose(as_trained(x), by_hand(result.model, x, y, 4, 0.1)(x), atol=1e-12)


DECAY, NESTEROV = {"weight_decay": 0.1}, {"momentum": 0.9, "nesterov": True}


@pytest.mark.parametrize("lr", [None, 0.3])
@pytest.mark.parametrize(
    ("method", "kind", "options"),
    [
        (local_sgd(0.1, 3, momentum=0.9, nesterov=True, weight_decay=0.1), SGD, DECAY | NESTEROV),
        (local_sgd(0.1, 3, momentum=0.9, average_shift=1), SGD, {"momentum": 0.9}),
        (diloco(0.1, 3), AdamW, DECAY | {"betas": (0.9, 0.95)}),
        # Their weight decay is part of a correction.
        (mime(0.1, 3, weight_decay=0.1), SGD, DECAY),
        (fedsam(0.1, 3, weight_decay=0.1), SGD, DECAY),
    ],
    ids=["momentum", "averaged", "diloco", "mime", "fedsam"],
)
def test_a_step_size_changes_the_step_size_alone(method, kind, options, lr):
    result = simulate(method, batch_size=None, rounds=1)
    x, y = TESTS[2][0].double()[:8], TESTS[2][1][:8]
    expected = by_hand(result.model, x, y, 4, lr or 0.1, kind, **options)
    adapted = result.adapted_model(x, y, steps=4, lr=lr)
    assert torch.allclose(adapted(x), expected(x), atol=1e-12)


@in_one_item
@pytest.mark.parametrize(
    ("x", "y", "options", "message"),
    [
        (torch.zeros(2, 4), torch.zeros(2, dtype=int), {}, "new client has x of .* [4]"),
        (torch.zeros(2, 5), torch.tensor([0, 3]), {}, "new client: labels run from 0 to 3"),
        (torch.zeros(2, 5), torch.tensor([0, 1]), {"steps": 0}, "steps must be a whole number"),
        (torch.zeros(2, 5), torch.tensor([0, 1]), {"lr": 0}, "lr must be positive"),
        (torch.zeros(2, 5), torch.tensor([0, 1]), {"client": 5}, "clients are 0 to 4"),
    ],
)
def test_examples_that_do_not_fit_are_refused(x, y, options, message):
    with pytest.raises((ValueError, IndexError), match=message.replace("[", "\\[")):
        simulate(STRATEGIES["ditto"], rounds=1).adapted_model(x, y, **options)


def test_a_pickled_result_keeps_what_clients_keep():
    result = simulate(STRATEGIES["ditto"], loss=lambda output, y: cross_entropy(output, y))
    again = pickle.loads(pickle.dumps(result))
    assert torch.equal(again.client_model(1)[0].weight, result.client_model(1)[0].weight)
    again = pickle.loads(pickle.dumps(simulate(STRATEGIES["adapted"])))
    with pytest.raises(ValueError, match="extract the models before pickling"):
        again.client_model(1)
    with pytest.raises(ValueError, match="call adapted_model before"):
        again.adapted_model(*TESTS[0])


def test_own_models_that_diverge_are_told(capsys):
    torch.manual_seed(0)
    clients = [(torch.randn(20, 3), torch.randint(0, 2, (20,))) for _ in range(2)]
    model = torch.nn.Linear(3, 2)
    fedlocal.simulate(model, clients, ditto(0.1, 5, pull=100.0), rounds=4, batch_size=10)
    told = capsys.readouterr().err
    assert told.count("the loss of the personalized models is") == 1
    assert "own_lr" in told
