"""A stored order of arrivals against a NumPy loop, and the schedule of the simulated order."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import fedlocal
import strategies
from fedlocal import Distributed
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import read_run
from fedlocal.slots.inner import CosineRate
from tests.support.ranks import on_ranks
from tests.support.run_folders import find_warnings

pytestmark = pytest.mark.extended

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


@pytest.mark.each_value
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
    resumed = simulate(strategy, clock, 50, resume=tmp_path / "run")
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
        ("", "holds no table"),
        ("seconds,event,client,steps,client\n0,dispatch,0,2,0", "each of the columns .* once"),
        (f"{HEADER}0,dispatch,0.5,2", "client must be a whole number >= 0, got 0.5"),
        (f"{HEADER}0,dispatch,0", "line 2: 3 cells, and 4 in other lines"),
        (f"title\n{HEADER}\n0,sent,0,2", "line 4 .* one of dispatch, .* got 'sent'"),
        (HEADER, "no examples below the header"),
        (f"{HEADER}0,dispatch,0,2", "fewer arrivals than one round"),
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
    small = "dataset=synthetic", "model=logistic"
    done = cli(*methods.split(), *small, "clock=arrivals", f"clock.path={here}")
    assert done.code == 0
    assert "cannot be compared: those of 2 of 6 runs" in done.err
    assert "measured or simulated s" in done.out


@pytest.mark.parametrize(
    "text",
    [
        "sep=;\r\nSeconds;Event;Client;Steps\r\n1,25;Dispatch;2;10\r\n;;;\r\n",
        "Run 6\n\nsteps\tclient\tevent\tseconds\n10\t2\tdispatch\t1.25",
        ',seconds,event,client,steps,note,\n0,1.25, "dispatch",2.0,10.0,"a, b",\n',
    ],
)
def test_an_order_from_a_spreadsheet_has_the_same_events(tmp_path, text):
    (tmp_path / "arrivals.csv").write_bytes(text.encode("utf-8-sig"))
    (tmp_path / "summary.json").write_text("{}")
    assert fedlocal.read_arrivals(tmp_path).events == ((1.25, "dispatch", 2, 10),)


@pytest.mark.parametrize(
    ("rounds", "options", "warning"),
    [
        (50, {"goal": fedlocal.Goal("train_loss", 0)}, "has reached its goal for train_loss"),
        (50, {"goal": fedlocal.Goal("train_loss", patience=20)}, "ends with round 8, before"),
        (50, {"goal": fedlocal.Goal("train_loss", 99, stop=False)}, "after 8 rounds"),
        (50, {"max_steps": 17}, "has reached 17 local steps; follow the order of a longer run"),
        (50, {"goal": fedlocal.Goal("local_steps", 99)}, "has reached its goal for local_steps"),
        (50, {"max_steps": 16}, None),
        (50, {"goal": fedlocal.Goal("train_loss", 99)}, None),
        (ROUNDS, {"goal": fedlocal.Goal("train_loss", 0)}, None),
    ],
)
def test_an_order_that_ends_before_the_goal_is_named(tmp_path, rounds, options, warning):
    clock = write_events(tmp_path, draw_events(0))
    simulate(strategies.fedasync(0.1, H), clock, rounds, **options).save(tmp_path / "run")
    assert [warning in text for text in find_warnings(tmp_path)] == ([True] if warning else [])


@pytest.mark.slow
def test_a_stacked_sweep_has_the_weights_of_single_runs(cli, here):
    write_events(here, draw_events(0))
    job = "dataset=quadratic strategy=async_local_sgd strategy.momentum=0.5 K=3 H=2 rounds=8"
    job = [*job.split(), "dtype=float64", "clock=arrivals", f"clock.path={here}"]
    assert (
        cli("-m", *job, "lr=0.01,0.02", "hydra/launcher=stacked", "hydra.sweep.dir=all").code == 0
    )
    for index, lr in enumerate([0.01, 0.02]):
        assert "measured s" in cli(*job, f"lr={lr}", f"hydra.run.dir={lr}x").out
        stacked = here / f"all/{index}"
        assert "stacked with other jobs" in (stacked / "summary.json").read_text()
        alone = load_file(here / f"{lr}x/model.safetensors")
        together = load_file(stacked / "model.safetensors")
        torch.testing.assert_close(together, alone, rtol=0, atol=1e-14)


def follow_on_ranks(folder):
    strategy = strategies.async_local_sgd(RATE, H, momentum=0.5)
    result = simulate(strategy, fedlocal.read_arrivals(folder), runtime=Distributed())
    return result.params, result.executor


@pytest.mark.slow
def test_ranks_follow_a_stored_order(tmp_path):
    write_events(tmp_path, draw_events(0))
    weights, _ = follow_events("async_local_sgd", draw_events(0))
    for params, executor in on_ranks(2, tmp_path, follow_on_ranks, tmp_path):
        assert executor.startswith("2 processes")
        np.testing.assert_allclose(params, weights, rtol=0, atol=1e-14)


def test_a_result_from_python_has_measured_seconds(tmp_path):
    clock = write_events(tmp_path, draw_events(0))
    simulate(strategies.fedasync(0.1, H), clock, 1).save(tmp_path / "run")
    report = build_report([read_run(tmp_path / "run", "run")], ReportOptions())
    assert report.figure_options.names.format_metric("sim_seconds") == "measured seconds"
