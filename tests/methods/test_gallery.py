"""Each file of the gallery equals a plain loop in float64, which shares only the batches' rows."""

from functools import partial

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from tests.support.methods import problem
from tests.support.methods.problem import (
    BATCH,
    SEED,
    SIZES,
    TEST,
    assert_close,
    create_mlp,
    draw_clients,
    draw_examples,
    load_example,
    read_column,
)

pytestmark = pytest.mark.extended

LR, H, ROUNDS, K = 0.2, 3, 7, len(SIZES)
POOL = fedlocal.Clients.of(draw_clients())
HEADER, NUMBER = 32, 8
# The order that `POOL.batches` reproduces.
run = partial(problem.run, batch_order="round")


def list_batches(client, round_index):
    return [(POOL.x[r], POOL.y[r]) for r in POOL.batches(client, H, BATCH, SEED, round_index)]


def list_cohorts(result):
    return [record.clients.tolist() for record in result.ledger.records]


def read_weights(model):
    return [p.detach().clone() for p in model.parameters()]


def forward(w, x):
    return torch.tanh(x @ w[0].T + w[1]) @ w[2].T + w[3]


def log_softmax(z):
    return z - z.exp().sum(-1, keepdim=True).log()


def entropy(z, y):
    return -log_softmax(z)[range(len(y)), y].mean()


def divergence(teacher, student):
    p = log_softmax(teacher)
    return (p.exp() * (p - log_softmax(student))).sum(1).mean()


def differentiate(loss, w, *batch):
    w = [one.detach().requires_grad_() for one in w]
    return torch.autograd.grad(loss(w, *batch), w)


def plain_loss(w, x, y):
    return entropy(forward(w, x), y)


def descend(loss, w, batches):
    for batch in batches:
        w = [a - LR * g for a, g in zip(w, differentiate(loss, w, *batch), strict=True)]
    return w


def average(models, weights):
    stacks = zip(*models, strict=True)
    return [sum(n * a for n, a in zip(weights, s, strict=True)) / sum(weights) for s in stacks]


@pytest.mark.parametrize("is_default", [True, False])
def test_fedavg(is_default):
    kind = fedlocal.Method if is_default else load_example("fedavg_method").FedAvg
    result = run(kind(LR, H), rounds=ROUNDS, participation=0.75)
    w = read_weights(create_mlp())
    for t, cohort in enumerate(list_cohorts(result)):
        models = [descend(plain_loss, w, list_batches(k, t)) for k in cohort]
        w = average(models, [SIZES[k] for k in cohort])
    assert_close(read_weights(result.model), w)
    assert_close(result.history[-1]["test_loss"], plain_loss(w, *TEST).item())
    builtin = run(strategies.fedavg(LR, H), rounds=ROUNDS, participation=0.75)
    assert_close(result.params, builtin.params)
    for own, other in zip(result.history, builtin.history, strict=True):
        assert own == pytest.approx(other | {"wall_seconds": own["wall_seconds"]}, abs=1e-13)


def test_scaffold():
    method = load_example("scaffold_method").Scaffold(LR, H, server_lr=0.8)
    result = run(method, rounds=ROUNDS, participation=0.5)
    w = read_weights(create_mlp())
    own = [[0 * a for a in w]] * K
    for t, cohort in enumerate(list_cohorts(result)):
        c, models = average(own, [1] * K), []
        for k in cohort:
            y, gradients = w, []
            for batch in list_batches(k, t):
                gradients.append(differentiate(plain_loss, y, *batch))
                parts = zip(y, gradients[-1], own[k], c, strict=True)
                y = [a - LR * (g - mine + mean) for a, g, mine, mean in parts]
            own[k] = average(gradients, [1] * H)
            models.append(y)
        w = average([w, average(models, [1, 1])], [0.2, 0.8])
    assert_close(read_weights(result.model), w)
    assert_close([state["c"] for state in result.client_states], own)
    builtin = run(
        strategies.scaffold(LR, H, 0.8, weights="uniform"), rounds=ROUNDS, participation=0.5
    )
    assert_close(result.params, builtin.params)


def test_fd():
    result = run(load_example("fd").FD(LR, H, gamma=0.5), rounds=ROUNDS, participation=0.75)
    models, uploaded = [read_weights(create_mlp())] * K, 0
    table = torch.full((K, 3, 3), torch.nan, dtype=torch.float64)
    for t, cohort in enumerate(list_cohorts(result)):
        before = table.clone()
        for k in cohort:
            teachers = before[[other for other in range(K) if other != k]].nanmean(0)

            def loss(w, x, y, teachers=teachers):
                soft, z = log_softmax(teachers).exp().nan_to_num()[y], forward(w, x)
                return entropy(z, y) - 0.5 * (soft * log_softmax(z)).sum(1).mean()

            sums, counts = torch.zeros_like(table[k]), torch.zeros(3, 1)
            for x, y in list_batches(k, t):
                sums.index_add_(0, y, forward(models[k], x))
                counts += y.bincount(minlength=3)[:, None]
                models[k] = descend(loss, models[k], [(x, y)])
            table[k] = sums / counts
            uploaded += HEADER + 3 * NUMBER * int((counts > 0).sum())
    assert_close([read_weights(result.client_model(k)) for k in range(K)], models)
    losses = [plain_loss(w, *TEST).item() for w in models]
    assert_close(result.history[-1]["test_loss"], sum(losses) / K)
    assert result.ledger.uplink_bytes == uploaded


def test_feddf():
    public = draw_examples(20, 11)[0]
    method = load_example("feddf").FedDF(LR, H, distill_lr=0.01, distill_steps=2)
    result = run(method, rounds=4, public=public)
    w = read_weights(create_mlp())
    first, second, step = [0 * a for a in w], [0 * a for a in w], 0
    for t in range(4):
        models = [descend(plain_loss, w, list_batches(k, t)) for k in range(K)]
        w, teacher = average(models, SIZES), sum(forward(m, public) for m in models) / K
        for _ in range(2):
            step += 1
            gradient = differentiate(lambda w, z: divergence(z, forward(w, public)), w, teacher)
            for i, g in enumerate(gradient):
                first[i], second[i] = 0.9 * first[i] + 0.1 * g, 0.999 * second[i] + 0.001 * g**2
                scale = (second[i] / (1 - 0.999**step)).sqrt() + 1e-8
                w[i] = w[i] - 0.01 * first[i] / (1 - 0.9**step) / scale
    # Adam divides by small gradients, which enlarges rounding errors.
    assert_close(read_weights(result.model), w, atol=1e-10)


def test_heterofl():
    example, widths = load_example("heterofl"), [8, 4, 2, 8]
    result = run(
        example.HeteroFL(LR, H),
        lambda client_id: example.Net((5,), 3, client_id, width=8).double(),
        rounds=ROUNDS,
        participation=0.5,
    )
    torch.manual_seed(SEED)
    w, sent = read_weights(example.Net((5,), 3, width=8).double()), 0

    def loss(w, x, y):
        return entropy((8 / len(w[1]) * (x @ w[0].T + w[1])).relu() @ w[2].T + w[3], y)

    for t, cohort in enumerate(list_cohorts(result)):
        parts = {k: [w[0][:n], w[1][:n], w[2][:, :n], w[3]] for k, n in enumerate(widths)}
        models = [descend(loss, parts[k], list_batches(k, t)) for k in cohort]
        for unit in range(8):
            if own := [(a[unit], b[unit], c[:, unit]) for a, b, c, _ in models if unit < len(b)]:
                w[0][unit], w[1][unit], w[2][:, unit] = average(own, [1] * len(own))
        w[3] = (models[0][3] + models[1][3]) / 2
        sent += sum(HEADER + NUMBER * (9 * widths[k] + 3) for k in cohort)
    assert_close(read_weights(result.model), w)
    assert_close(result.history[-1]["test_loss"], loss(w, *TEST).item())
    assert result.ledger.uplink_bytes == result.ledger.downlink_bytes == sent


def test_fedgkd():
    result = run(load_example("fedgkd").FedGKD(LR, H, gamma=0.6), rounds=ROUNDS)
    past = [read_weights(create_mlp())]
    for t in range(ROUNDS):
        teacher = average(past[-5:], [1] * len(past[-5:]))

        def loss(w, x, y, teacher=teacher):
            return plain_loss(w, x, y) + 0.3 * divergence(forward(teacher, x), forward(w, x))

        models = [descend(loss, past[-1], list_batches(k, t)) for k in range(K)]
        past.append(average(models, SIZES))
    assert_close(read_weights(result.model), past[-1])
    assert result.ledger.downlink_bytes == ROUNDS * K * (HEADER + 2 * NUMBER * len(result.params))


def test_two_inputs_from_disk(tmp_path):
    example, model = load_example("two_inputs"), nn.Bilinear(4, 3, 2).double()
    test, *sites = [example.write_visits(tmp_path / str(n), n) for n in (9, *SIZES)]
    result = run(example.TwoInputs(LR, H), model, sites, test=test)

    def loss(w, visits):
        scan, labs, y = (torch.stack([v[k] for v in visits]) for k in ("scan", "labs", "label"))
        return entropy(torch.einsum("ni,cij,nj->nc", scan.double(), w[0], labs.double()) + w[1], y)

    w, visits, losses = read_weights(model), [visit for site in sites for visit in site], []
    for t in range(3):
        rows = [POOL.batches(k, H, BATCH, SEED, t) for k in range(K)]
        batches = [[[[visits[i] for i in batch]] for batch in own] for own in rows]
        w = average([descend(loss, w, own) for own in batches], SIZES)
        losses.append(loss(w, [*test]).item())
    assert_close(read_weights(result.model), w)
    assert_close(read_column(result, "test_loss"), losses)
