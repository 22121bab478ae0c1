from dataclasses import replace

import numpy as np
import pytest
import torch

from fedlocal import Clock, Deadline, load_ledger, replay
from fedlocal.rounds.ledger import pack_records, save_ledger, unpack_records
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.compress import QSGD, ErrorFeedback, Fragments, TopK
from fedlocal.slots.mixing.partial import PartialMean, restrict_to_mask
from fedlocal.slots.period import ConstantPeriod
from tests.oracles import streaming as oracle
from tests.support.choices import sample
from tests.support.equal_weights import diloco, scaffold, streaming_diloco
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    least_squares,
    simulate,
    two_layers,
)

PROBLEM = least_squares()
THIRDS = [[0, 1, 2], [3, 4, 5], [6]]


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(
    ("period", "parts", "stripes", "delay", "mix"),
    [
        (9, THIRDS, 1, 0, 0.0),
        (9, THIRDS, 1, 2, 0.5),
        (9, THIRDS, 1, 3, 0.5),
        (8, THIRDS, 1, 1, 0.3),
        (6, [[0, 1, 4, 5], [2, 3, 6]], 2, 1, 0.5),
    ],
)
def test_follows_the_paper(runtime, period, parts, stripes, delay, mix):
    strategy = streaming_diloco(0.03, period, len(parts), delay, mix, stripes)
    result = simulate(PROBLEM, strategy, 4 * len(parts), runtime=runtime)
    x, models = oracle.streaming(
        PROBLEM.gradients, PROBLEM.start, 0.03, 4 * period, period, parts, delay, mix
    )
    assert distance(result.params, x) < 1e-12 and distance(result.client_params, models) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("runtime", sample(RUNTIMES, 2))
def test_one_fragment_without_delay_is_diloco_to_the_bit(runtime):
    whole, streamed = (
        simulate(two_layers(), strategy, 5, batch_size=3, runtime=runtime)
        for strategy in (diloco(0.03, 4), streaming_diloco(0.03, 4, 1, 0, 0))
    )
    assert torch.equal(whole.params, streamed.params)
    for column in ("train_loss", "uplink_bytes", "downlink_bytes", "sim_seconds"):
        assert whole.history[-1][column] == streamed.history[-1][column]


def test_a_message_is_one_fragment_once_clients_have_the_model():
    records = simulate(two_layers(), streaming_diloco(0.03, 8, 4), 6).ledger.records
    assert {int(n) - OVERHEAD for record in records for n in record.uplink_bytes} == {24 * 8 // 4}
    assert [int(one.downlink_bytes.max()) - OVERHEAD for one in records] == [24 * 8] + [48] * 5


@pytest.mark.extended
@pytest.mark.parametrize(
    ("delay", "seconds"),
    [(0, 10 + 3), (1, 9 + 3), (3, 10), pytest.param(9, 10, marks=pytest.mark.slow)],
)
def test_the_delay_hides_as_much_travel_as_its_steps_take(delay, seconds, tmp_path):
    clock = Clock(seconds_per_step=1.0, latency_seconds=1.5, bandwidth_bytes=np.inf)
    result = simulate(PROBLEM, streaming_diloco(0.03, 20, 2, delay), 4, clock=clock)
    assert result.history[-1]["sim_seconds"] == 4 * seconds
    save_ledger(result.ledger, tmp_path / "ledger.npz")
    assert replay(load_ledger(tmp_path / "ledger.npz"), clock, 0)[-1] == 4 * seconds
    assert {one.delay for one in unpack_records(pack_records(result.ledger.records))} == {delay}


def test_a_client_that_was_absent_merges_what_it_has_missed():
    result = simulate(PROBLEM, streaming_diloco(0.03, 6, 3, 0, 0.0), 9, participation=0.6)
    clients = oracle.Learners(PROBLEM.gradients, PROBLEM.start, 0.03)
    x, velocity = torch.tensor(PROBLEM.start), torch.zeros(7, dtype=torch.float64)
    for t, record in enumerate(result.ledger.records):
        who, part = record.clients.tolist(), THIRDS[t % 3]
        clients.step(who), clients.step(who)
        d = x[part] - torch.stack([clients.models[i][part] for i in who]).mean(0)
        velocity[part] = 0.9 * velocity[part] + d
        x[part] -= 0.7 * (d + 0.9 * velocity[part])
        for y in clients.models:
            y[part] = x[part]
    assert distance(result.params, x) < 1e-12


@pytest.mark.extended
def test_a_random_compressor_inside_has_each_clients_own_noise():
    ends = [
        simulate(two_layers(), streaming_diloco(0.03, 6, 3, uplink=link), 6, runtime=runtime).params
        for link in (QSGD(1 << 20), QSGD(2))
        for runtime in RUNTIMES
    ]
    exact = simulate(two_layers(), streaming_diloco(0.03, 6, 3), 6).params
    assert distance(ends[0], exact) < 1e-5 < distance(ends[2], exact)
    assert distance(ends[2], ends[3]) < 1e-12


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"period": 10, "fragments": 4, "delay": 3}, "delay must be at most 2"),
        ({"period": 3, "fragments": 4}, "4 fragments need a period"),
        ({"period": ConstantPeriod(8)}, "must be a number"),
        ({"fragments": 0}, "fragments must be"),
        ({"mix": 1.5}, r"mix must be in \[0, 1\]"),
        ({"uplink": ErrorFeedback(TopK(0.5))}, "remembers its last message"),
    ],
)
def test_refusals(arguments, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, streaming_diloco(**arguments), 1)


def test_a_deadline_is_refused_beside_a_delay():
    with pytest.raises(ValueError, match="use delay=0"):
        simulate(PROBLEM, streaming_diloco(), 1, deadline=Deadline(1.0))


def test_methods_that_need_clients_at_the_anchor_are_not_cut_into_parts():
    mixing = PartialMean(mask=Fragments(2))
    with pytest.raises(ValueError, match="breaks that"):
        restrict_to_mask(scaffold(), mixing)
    with pytest.raises(ValueError, match="does not send Fragments"):
        simulate(PROBLEM, replace(streaming_diloco(), uplink=QSGD(4)), 1)
