"""FLoRA: the weight moves by the mean of the clients' products, and only factors travel."""

import numpy as np
import pytest
from torch import nn

from fedlocal import Clock, Deadline, DropOut, ExamplePrivacy
from strategies import ditto, flora
from tests.oracles.lora import local, means, new_a
from tests.support.flower.rig import Rig
from tests.support.problems.adapted import (
    DATA,
    HEADER,
    INPUTS,
    OUTPUTS,
    RANK,
    SCALE,
    WEIGHTS,
    adapted,
    apart,
    parts,
    simulate,
)  # fmt: skip
from tests.support.problems.ragged import model_for, simulation
from tests.support.runs import final

pytestmark = pytest.mark.extended

RANKS = [1, 3, 2, 1, 3]


def end(client, round_index, w, bias, rank, decay=0.0):
    a, b = new_a(4, client, round_index, (RANK, INPUTS))[:rank], np.zeros((OUTPUTS, rank))
    return local(DATA[client], w, a, b, bias, SCALE, 0.05, 4, decay=decay)


def expected(model, cohorts, ranks, decay=0.0):
    """W and the bias after these rounds; each client has matrices of its own rank."""
    w, _, _, bias = parts(model)
    for t, cohort in enumerate(cohorts):
        ends = [end(k, t, w, bias, ranks[k], decay) for k in cohort]
        product, bias = means(ends, WEIGHTS[cohort] / WEIGHTS[cohort].sum())
        w = w + SCALE * product
    return w, bias


@pytest.mark.parametrize(
    ("runtime", "transposed", "ranks", "decay"),
    [("loop", False, None, 0.0), ("vmapped", True, [1, 3, 2], 0.0), ("vmapped", False, RANKS, 0.1)],
)
def test_the_weight_moves_by_the_mean_of_the_clients(runtime, transposed, ranks, decay):
    model = adapted(transposed)
    w, bias = expected(model, [[0, 1, 2, 3, 4]] * 3, RANKS if ranks else [RANK] * 5, decay)
    result = simulate(model, flora(0.05, 4, ranks, weight_decay=decay), runtime=runtime)
    found, _, b, found_bias = parts(result.model)
    assert apart(found, w) < 1e-14 and apart(found_bias, bias) < 1e-14 and not b.any()
    assert apart(result.merged["base_model.model.0"].numpy(), w - parts(model)[0]) < 1e-14
    assert not result.model.base_model.model[0].weight.requires_grad


def test_clients_send_their_rank_and_receive_the_stack_of_those_who_answered():
    model, each = adapted(), 8 * (INPUTS + OUTPUTS)
    result = simulate(model, flora(0.05, 4, RANKS), 8, participation=0.8, faults=DropOut(0.2))
    records = result.ledger.records
    cohorts = [record.clients[record.steps > 0] for record in records]
    assert apart(parts(result.model)[0], expected(model, cohorts, RANKS)[0]) < 1e-14
    ranks, kinds = np.array(RANKS), set()
    whole = HEADER + 8 * (INPUTS * OUTPUTS + OUTPUTS) + RANK * each
    for t, (record, cohort) in enumerate(zip(records, cohorts, strict=True)):
        # A flag for each of three ranks, and for each of five clients.
        up = HEADER + 3 + 8 * OUTPUTS + each * ranks[cohort]
        assert record.uplink_bytes[record.steps > 0].tolist() == up.tolist()
        stack = HEADER + 5 + 8 * OUTPUTS + (each * ranks[cohorts[t - 1]].sum() if t else 0)
        current = np.isin(record.clients, records[t - 1].clients) | (t == 0)
        assert record.downlink_bytes.tolist() == np.where(current, stack, whole).tolist()
        kinds |= set(current.tolist())
    assert kinds == {True, False} and len({*map(len, cohorts)}) > 1


def test_a_late_product_is_merged_a_round_later():
    model, clock = adapted(), Clock(seconds_per_step=[0.01] * 4 + [0.3])
    late = Deadline(1.0, "next_round")
    result = simulate(model, flora(0.05, 4, RANKS), 2, clock=clock, deadline=late)
    assert [row["answered"] for row in result.history] == [4, 5]
    (w, *_, bias), (second, second_bias) = parts(model), expected(model, [[0, 1, 2, 3]], RANKS)
    ends = [end(k, 1, second, second_bias, RANKS[k]) for k in range(4)] + [end(4, 0, w, bias, 3)]
    assert apart(parts(result.model)[0], second + SCALE * means(ends, WEIGHTS)[0]) < 1e-14


def test_the_stacks_are_what_travels_between_nodes():
    model = model_for(strategy := flora(0.1, 3, [1, 2]))
    # MKL 2024 rounds by the alignment of a client's row. With 776 values, all rows are aligned.
    sim = simulation(strategy, faults=DropOut(0.3), model=model.append(nn.PReLU()))
    assert sim.messages.can_send_deltas
    rig = Rig(sim, 5)
    _, state, _ = rig.run()
    sent = [0, 0]
    for message in (m for m in rig.messages if m.metadata.message_type == "train"):
        arrays = [a for record in message.content.array_records.values() for a in record.values()]
        sent[not message.metadata.reply_to_message_id] += sum(len(a.data) for a in arrays)
    assert sent == [state.uplink_bytes, state.downlink_bytes]
    assert state.server.anchor.equal(final(sim).server.anchor)


def test_a_stack_that_is_longer_than_the_layers_is_not_sent():
    model = adapted(r=20, lora_alpha=20 * SCALE)
    down = simulate(model, flora(0.05, 2), 2).ledger.records[1].downlink_bytes
    assert set(down) == {HEADER + 8 * sum(p.numel() for p in model.parameters())}


def test_clipping_and_adamw_leave_the_base_out():
    model = adapted()
    # In a first step only B and the bias have a gradient.
    plain = simulate(model, flora(0.05, 1), 1, clip_norm=0.1, participation=0.2)
    (k,) = plain.ledger.records[0].clients
    a = new_a(4, k, 0, (RANK, INPUTS))
    b = plain.merged["base_model.model.0"].numpy() @ np.linalg.pinv(a) / SCALE
    moved = np.append(b, parts(plain.model)[3] - parts(model)[3])
    assert np.linalg.norm(moved) == pytest.approx(0.05 * 0.1, rel=1e-5)
    moments = simulate(model, flora(0.01, 2, optimiser="adamw"), 1).client_states.inner.mean
    assert moments.shape == (5, RANK * (INPUTS + OUTPUTS) + OUTPUTS)


def test_refusals():
    with pytest.raises(ValueError, match=r"ranks=\[2, 4\] exceed .* rank 3; .* model.lora.r=4"):
        simulate(adapted(), flora(ranks=[2, 4]))
    with pytest.raises(ValueError, match="flora starts adapters at B = 0"):
        simulate(adapted(init_lora_weights=False), flora())
    with pytest.raises(ValueError, match="which is trained or tied"):
        simulate(adapted().requires_grad_(), flora())
    with pytest.raises(ValueError, match="also beyond the rank of a client"):
        simulate(adapted(), flora(ranks=[2]), privacy=ExamplePrivacy(clip=1.0, noise=1.0))
    with pytest.raises(ValueError, match="a personalized model or a correction would"):
        simulate(adapted(), flora(), companion=ditto().companion)
    with pytest.raises(ValueError, match="give the strategy a weight_decay instead"):
        simulate(adapted(), flora(), l2=0.1, clip_norm=1.0)
    with pytest.raises(ValueError, match="ranks must be a list or None, got 4"):
        flora(ranks=4)
