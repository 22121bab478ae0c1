"""Random transforms depend only on the seed, the client, the round, the step and the position."""

import multiprocessing
import random
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import strategies
from fedlocal import Clients, Evaluate, Method, Vmapped
from tests.support.data.streamed_sets import Noisy, simulate
from tests.support.methods.problem import BATCH, SEED, TEST, create_mlp, draw_clients, drop_times

pytestmark = pytest.mark.extended

FEDAVG = strategies.fedavg(lr=0.2, period=3)


class Rolled(Noisy):
    """Changes the input and the target together, as a flip of an image and its mask does."""

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        shift = random.randrange(3)
        return torch.cat([x[:3].roll(shift), x[3:]]), (y + shift) % 3


def create_sets(kind=Noisy):
    return [kind(*pair, noise=0.3) for pair in draw_clients()]


def train_plain_loop(sets):
    """Two rounds of FedAvg, with the seeds from NumPy's Philox."""
    model, pool = create_mlp(), Clients.of(draw_clients())
    for index in range(2):
        total = 0
        for k, examples in enumerate(sets):
            local, first = deepcopy(model), pool.examples(k)[0]
            bits = np.random.Philox(key=[SEED, k], counter=[0, 0, 21, index])
            for rows in pool.batches(k, 3, BATCH, SEED, index):
                items = []
                for row in rows - first:
                    seed = bits.random_raw() >> 32
                    random.seed(seed), np.random.seed(seed), torch.manual_seed(seed)
                    items.append(examples[row])
                x, y = map(torch.stack, zip(*items, strict=True))
                local.zero_grad()
                nn.functional.cross_entropy(local(x), y).backward()
                torch.optim.SGD(local.parameters(), lr=0.2).step()
            total += len(examples) * nn.utils.parameters_to_vector(local.parameters()).detach()
        nn.utils.vector_to_parameters(total / sum(map(len, sets)), model.parameters())
    return nn.utils.parameters_to_vector(model.parameters())


@pytest.mark.parametrize("kind", [pytest.param(Noisy, marks=pytest.mark.slow), Rolled])
def test_every_read_draws_its_transforms_as_a_plain_loop_does(kind):
    expected = train_plain_loop(create_sets(kind))
    runs = [(FEDAVG, runtime) for runtime in ("loop", Vmapped(program="recorded"))]
    for strategy, runtime in [*runs, (Method(0.2, 3), "vmapped")]:
        result = simulate(
            strategy, create_sets(kind), stream=True, runtime=runtime, batch_order="round"
        )
        torch.testing.assert_close(result.params, expected, rtol=0, atol=1e-13)


@pytest.mark.parametrize(
    "strategy",
    [pytest.param(FEDAVG, marks=pytest.mark.slow), Method(0.2, 3)],
    ids=["built-in", "own"],
)
def test_workers_and_a_resume_change_no_bit(strategy, tmp_path):
    def run(rounds, workers, folder=None):
        sets, test = create_sets(Rolled), Rolled(*TEST, noise=0.3)
        given = {"rounds": rounds, "workers": workers, "resume": folder, "participation": 0.75}
        result = simulate(strategy, sets, test=test, stream=True, **given)
        # Files that a dataset opens on first use must not be shared with the workers.
        assert (sum(one.reads for one in (test, *sets)) == 0) == (workers > 0)
        return result

    before = {*multiprocessing.active_children()}
    whole, _ = run(3, 0), run(1, 2, tmp_path / "run")
    resumed = run(3, 1, tmp_path / "run")
    assert resumed.params.equal(whole.params) and drop_times(resumed) == drop_times(whole)
    assert {*multiprocessing.active_children()} <= before


def test_a_resume_refuses_other_transforms(tmp_path):
    simulate(FEDAVG, create_sets(), stream=True, resume=tmp_path / "run")
    others = [Noisy(*pair, noise=0.2) for pair in draw_clients()]
    with pytest.raises(ValueError, match="the data differs"):
        simulate(FEDAVG, others, stream=True, resume=tmp_path / "run")


def test_a_loader_of_a_method_keeps_its_workers():
    sets = create_sets()
    result = simulate(Method(0.2, 3), [DataLoader(one, BATCH, num_workers=1) for one in sets])
    assert sum(one.reads for one in sets) == 0
    assert result.params.equal(simulate(Method(0.2, 3), sets, stream=True).params)


def test_the_global_generators_are_left_as_they_were():
    model, sets = create_mlp(), create_sets()
    before = torch.get_rng_state(), random.getstate()
    simulate(FEDAVG, sets, model, stream=True, workers=1)
    simulate(FEDAVG, sets, model, stream=True)
    assert before[0].equal(torch.get_rng_state()) and before[1] == random.getstate()


def test_transforms_run_on_one_thread_in_any_process():
    class Counting(Noisy):
        def __getitem__(self, index):
            assert torch.get_num_threads() == 1
            return super().__getitem__(index)

    torch.set_num_threads(2)
    try:
        simulate(FEDAVG, create_sets(Counting), stream=True)
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(1)


class WithGenerators(Noisy):
    def __init__(self, x, y, noise):
        super().__init__(x, y)
        others = np.random.RandomState(), random.Random()
        self.transform = SimpleNamespace(steps=[np.random.default_rng(), *others])
        self.generator = torch.Generator()

    def __getitem__(self, index):
        drawn = [one.random() for one in self.transform.steps]
        drawn.append(torch.rand(1, generator=self.generator).item())
        assert len({*drawn}) == 4
        return self.x[index] + sum(drawn), self.y[index]


def test_generators_that_a_dataset_holds_are_seeded_too():
    def run(strategy, **given):
        return simulate(strategy, create_sets(WithGenerators), stream=True, **given).params

    expected = run(FEDAVG)
    assert expected.equal(run(FEDAVG, workers=2))
    torch.testing.assert_close(expected, run(Method(0.2, 3)), rtol=0, atol=1e-13)


MODULE_GENERATOR = np.random.default_rng(0)
HIDDEN_DRAWS = {
    "new": lambda: np.random.default_rng().random(),
    "module": lambda: MODULE_GENERATOR.random(),
    "system": lambda: random.SystemRandom().random(),
}


@pytest.mark.parametrize("draw", HIDDEN_DRAWS)
@pytest.mark.parametrize("method", [FEDAVG, Method(0.2, 3)], ids=["slots", "method"])
def test_examples_are_read_anew_whatever_their_generator(method, draw, tmp_path, caplog):
    class Hidden(Noisy):
        def __getitem__(self, index):
            self.reads += 1
            # Too small to change the training.
            return self.x[index] * (1 + 1e-14 * HIDDEN_DRAWS[draw]()), self.y[index]

    def train(rounds, **given):
        sets = create_sets(Hidden)
        result = simulate(method, sets, rounds=rounds, **given)
        return result, sum(one.reads for one in sets)

    (_, few), (result, many) = train(1, resume=tmp_path), train(3)
    assert many - few >= 2 * 3 * len(draw_clients())
    assert "no other run or resume repeats these numbers" in caplog.text
    expected = simulate(method, draw_clients(), rounds=3).params
    torch.testing.assert_close(result.params, expected, rtol=0, atol=1e-11)
    torch.testing.assert_close(train(3, resume=tmp_path)[0].params, expected, rtol=0, atol=1e-11)


@pytest.mark.parametrize("method", [FEDAVG, Method(0.2, 3)], ids=["slots", "method"])
def test_random_transforms_are_streamed_by_default(method):
    def train(noise, **given):
        clients = [Noisy(x, y, noise) for x, y in draw_clients()]
        return simulate(method, clients, **given).params

    assert torch.equal(train(0.5), train(0.5, stream=True))
    assert not torch.equal(train(0.5), train(0.5, stream=False))


def test_a_run_that_has_loaded_its_transforms_continues_so(tmp_path):
    def train(rounds, **given):
        clients = [Noisy(x, y, 0.5) for x, y in draw_clients()]
        return simulate(FEDAVG, clients, rounds=rounds, **given).params

    train(1, stream=False, resume=tmp_path)
    assert torch.equal(train(2, resume=tmp_path), train(2, stream=False))


@pytest.mark.parametrize("method", [FEDAVG, Method(0.2, 3)], ids=["slots", "method"])
def test_evaluations_read_an_example_once_unless_streaming_is_stated(method):
    def count_reads(every, stream):
        sets = create_sets()
        result = simulate(method, sets, rounds=4, stream=stream, evaluate=Evaluate(every=every))
        return sum(one.reads for one in sets), drop_times(result)

    (often, rows), (once, _) = count_reads(1, None), count_reads(4, None)
    stated, expected = count_reads(1, True)
    assert often == once and rows == expected
    assert stated > count_reads(4, True)[0]


def test_a_set_with_random_transforms_is_not_loaded_first():
    x, y = TEST
    examples = Noisy(x.repeat(100, 1), y.repeat(100), 0.3)
    examples.targets = examples.y
    simulate(FEDAVG, [examples], rounds=1, evaluate=Evaluate(train_examples=8))
    assert examples.reads < len(examples) / 2
