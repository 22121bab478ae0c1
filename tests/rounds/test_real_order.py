"""A stored order of arrivals against a NumPy loop, and the schedule of the simulated order."""

import numpy as np
import pytest
import torch

import fedlocal
import strategies
from fedlocal.slots.inner.lr_schedules import CosineRate

K, H, ROUNDS = 3, 2, 8
HEADER = "seconds,event,client,steps\n"
RATE = CosineRate(0.1, ROUNDS)
X = np.random.default_rng(0).normal(size=(K, 5, 4))
Y = np.random.default_rng(1).normal(size=(K, 5))


def draw_events(seed):
    rng, busy, events = np.random.default_rng(seed), set(), []
    while [kind for kind, _ in events].count("arrival") < K * ROUNDS:
        client = int(rng.choice(K, p=[0.5, 0.3, 0.2]))
        end = rng.choice(["arrival", "abandon", "reset"], p=[0.7, 0.15, 0.15])
        events.append((end if client in busy else "dispatch", client))
        busy ^= {client}
    return events


def write_events(folder, events):
    lines = [f"{time},{kind},{client},{H}\n" for time, (kind, client) in enumerate(events)]
    (folder / "arrivals.csv").write_text(HEADER + "".join(lines))
    return fedlocal.read_arrivals(folder)


def simulate(strategy, clock, rounds=ROUNDS, **options):
    model = torch.nn.Linear(4, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    clients = [(torch.tensor(x), torch.tensor(y)[:, None]) for x, y in zip(X, Y, strict=True)]
    options |= {"loss": torch.nn.MSELoss(), "batch_size": None, "clock": clock}
    return fedlocal.simulate(model, clients, strategy, rounds=rounds, **options)


def follow_events(name, events):
    x, velocities = np.zeros(4), np.zeros((K, 4))
    reads, buffer, ages, server_steps = {}, [], [], 0
    for kind, client in events:
        if kind == "dispatch":
            reads[client] = x, server_steps, len(ages) // K
        if kind == "reset" or name != "async_local_sgd":
            velocities[client] = 0
        if kind != "arrival":
            continue
        start, version, round_index = reads[client]
        y = start
        for step in range(H):
            gradient = 2 * X[client].T @ (X[client] @ y - Y[client]) / 5
            velocities[client] = 0.5 * velocities[client] + gradient
            rate = 0.05 * (1 + np.cos(np.pi * (round_index + step / H) / ROUNDS))
            y = y - rate * velocities[client]
        ages.append(server_steps - version)
        trust = (1 + ages[-1]) ** -0.5
        if name == "fedbuff":
            buffer.append(trust * (y - start))
            if len(buffer) < 4:
                continue
            x, buffer = x + np.mean(buffer, axis=0), []
        else:
            x = x + (0.6 * trust * (y - x) if name == "fedasync" else (y - start) / K)
        server_steps += 1
    return x, np.reshape(ages, (ROUNDS, K)).mean(axis=1)


@pytest.mark.parametrize(("seed", "runtime"), [(0, "loop"), (1, "vmapped")])
@pytest.mark.parametrize("name", ["async_local_sgd", "fedasync", "fedbuff"])
def test_a_stored_order_equals_a_plain_loop(tmp_path, name, seed, runtime):
    events = draw_events(seed)
    options = {"buffer_size": 4} if name == "fedbuff" else {}
    strategy = getattr(strategies, name)(RATE, H, momentum=0.5, **options)
    result = simulate(strategy, write_events(tmp_path, events), runtime=runtime)
    weights, staleness = follow_events(name, events)
    np.testing.assert_allclose(result.params, weights, rtol=0, atol=1e-14)
    assert [row["staleness"] for row in result.history] == staleness.tolist()
    assert result.history[-1]["sim_seconds"] == len(events) - 1


def test_a_simulation_resumes_only_with_its_order(tmp_path):
    strategy = strategies.async_local_sgd(RATE, H, momentum=0.5)
    clock = write_events(tmp_path, draw_events(0))
    simulate(strategy, clock, 3, resume=tmp_path / "run")
    with pytest.raises(ValueError, match=r"clock.digest"):
        simulate(strategy, write_events(tmp_path, draw_events(1)), resume=tmp_path / "run")
    resumed = simulate(strategy, clock, resume=tmp_path / "run")
    assert torch.equal(resumed.params, simulate(strategy, clock).params)


@pytest.mark.parametrize(("sizes", "warns"), [("[5, null, 5]", False), ("[5, 5, 9]", True)])
def test_clients_of_other_sizes_are_named(tmp_path, caplog, sizes, warns):
    (tmp_path / "summary.json").write_text(f'{{"client_weights": {sizes}}}')
    simulate(strategies.fedasync(0.1, H), write_events(tmp_path, draw_events(0)), 1)
    assert ("trains on 5 examples, but had" in caplog.text) == warns


def test_other_rounds_and_steps_are_named(tmp_path, caplog):
    result = simulate(strategies.fedasync(0.1, 3), write_events(tmp_path, draw_events(0)), 50)
    assert len(result.history) == ROUNDS and result.history[0]["period"] == 3
    assert "after 8 rounds" in caplog.text and "other numbers of local steps" in caplog.text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "first line must be"),
        (HEADER, "fewer arrivals than one round"),
        (f"{HEADER}0,dispatch,3,2", "at least 4 clients"),
        (f"{HEADER}0,arrival,0,2", "line 2 is out of order"),
        (f"{HEADER}1,dispatch,0,2\n0,dispatch,1,2", "line 3 is out of order"),
        (f"{HEADER}0,dispatch,-1,2", "line 2 is not an event"),
        (f"{HEADER}nan,dispatch,0,2", "line 2 is not an event"),
    ],
)
def test_a_damaged_order_is_refused(tmp_path, text, reason):
    (tmp_path / "arrivals.csv").write_text(text)
    with pytest.raises(ValueError, match=reason):
        simulate(strategies.fedasync(), fedlocal.read_arrivals(tmp_path))


@pytest.mark.parametrize(
    ("rate", "slowest", "count"),
    [(RATE, 1.0, 1), (RATE, 0.01, 0), (0.1, 1.0, 0), (CosineRate(0.1, K * ROUNDS), 1.0, 0)],
)
def test_the_simulated_order_warns_at_the_end_of_a_schedule(caplog, rate, slowest, count):
    clock = fedlocal.Clock(seconds_per_step=[0.01, 0.01, slowest])
    simulate(strategies.async_local_sgd(rate, H), clock)
    assert caplog.text.count("passed the end of the learning rate schedule") == count


def test_a_sweep_follows_an_order_beside_its_baselines(cli, here):
    write_events(here, draw_events(0))
    methods = "-m strategy=fedasync lr=0.1,0.01 K=3 H=2 steps=4 baselines=true"
    done = cli(*methods.split(), "clock=arrivals", f"clock.path={here}")
    assert done.code == 0
    assert "cannot be compared: those of 2 of 6 runs" in done.err
