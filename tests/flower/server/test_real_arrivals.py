"""Sites that do not wait for each other, and the simulation of their stored order."""

import itertools
import shutil
import threading

import pytest

from fedlocal import read_rows
from fedlocal.builders.run import build
from fedlocal.flower.limits.required_settings import check_config_meets_site_rules
from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.node import handlers, strategy_responder
from fedlocal.flower.protocol import transport
from fedlocal.flower.protocol.refusals import Declined
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.flower.server.dispatcher import EventFile
from fedlocal.flower.user_app.inprocess import InProcessGrid
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs import driver
from fedlocal.runs.results.run_result import build_global_or_mean_model
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from tests.support.flower.delays import (
    Killed,
    delay_replies,
    is_update,
    kill_at_update,
    name_site,
    read_events,
    read_weights,
)
from tests.support.flower.lab import Lab

pytestmark = pytest.mark.extended

REAL = "runtime=flower runtime.arrivals=real"
PLAIN = "strategy=async_local_sgd"
FEDASYNC = "strategy=fedasync strategy.mu=0.1 strategy.epochs=1 uplink=qsgd"
OWN_STATISTICS = "model.batch_norm=true model.buffers=personal evaluate.clients=true"
MOMENTUM = f"{PLAIN} strategy.momentum=0.9 uplink=topk rate=cosine"
# Its buffer is half full at most checkpoints.
BUFFERED = "strategy=fedbuff strategy.buffer_size=4 strategy.server_momentum=0.5 uplink=topk"


@pytest.fixture
def shared(lab):
    lab.share_data("dataset=digits partition=iid K=3")
    return lab


def check_simulation(lab, overrides):
    """A simulation without Flower follows the stored order to the same weights and rows."""
    common = f"{lab.data} H=2 rounds=6 batch_size=8 dtype=float64 {lab.model} runtime=loop"
    line = f"{common} {overrides} clock=arrivals clock.path={lab.folder}"
    sim = build(compose(line).cfg).simulation
    progress = run_to_completion(sim, initial_progress(sim))
    weights = build_global_or_mean_model(sim, progress.state).state_dict()
    assert lab.weights() == {name: weights[name].tolist() for name in lab.weights()}
    rows = read_rows(lab.folder)
    for column in ("staleness", "lr", "uplink_bytes", "sim_seconds"):
        assert [row[column] for row in rows] == [row[column] for row in progress.history]
    assert [kind for kind, _ in read_events(lab.folder)].count("arrival") == 3 * len(rows)


def count_updates(lab):
    return [site["updates"] for site in lab.summary()["sites"]]


@pytest.mark.parametrize(
    "overrides",
    [
        # The tests of kills compare these two with their simulations as well.
        pytest.param(MOMENTUM, marks=pytest.mark.slow),
        pytest.param(BUFFERED, marks=pytest.mark.slow),
        f"{FEDASYNC} {OWN_STATISTICS}",
        pytest.param(FEDASYNC, marks=pytest.mark.slow),
        "strategy=ad_psgd",
        "strategy=easgd strategy.timing=asynchronous",
        pytest.param(f"{PLAIN} {OWN_STATISTICS}", marks=pytest.mark.slow),
    ],
)
def test_fast_sites_do_not_wait_for_a_slow_one(shared, monkeypatch, overrides):
    delay_replies(shared, monkeypatch, north=4, south=4, west=18)
    shared.run(overrides, REAL)
    north, south, west = count_updates(shared)
    assert 0 < west < min(north, south)
    assert shared.summary()["sites"][2]["update_share"] == west / 18
    check_simulation(shared, overrides)


def test_a_healthy_run_is_quiet_and_keeps_no_single_update(shared, caplog, capsys):
    shared.run(MOMENTUM, REAL)
    assert not caplog.messages and not [*shared.folder.glob("checkpoint/update-*")]
    assert "site west sent 6 of 18 updates (33%)" in capsys.readouterr().out
    shared.run(MOMENTUM, REAL)
    check_simulation(shared, MOMENTUM)


def test_a_silent_site_holds_up_nobody_and_is_named(shared, caplog):
    shared.carry = lambda one: () if is_update(one) and name_site(shared, one) == "west" else (one,)
    shared.run(f"{PLAIN} rounds=4", REAL)
    assert count_updates(shared) == [6, 6, 0] and shared.summary()["sim_seconds"] < 600
    assert "no update of site west" in caplog.text
    assert "no update of site west" in (shared.folder / "warnings.json").read_text()


def test_an_unanswered_handshake_holds_up_nobody(shared):
    shared.carry = lambda one: () if name_site(shared, one) == "west" else (one,)
    shared.run(f"{PLAIN} rounds=4", f"{REAL} runtime.min_nodes=2")
    assert count_updates(shared) == [6, 6, 0] and shared.summary()["sim_seconds"] < 600
    assert len([one for one in shared.messages if name_site(shared, one) == "west"]) == 1


def test_a_stalled_upload_holds_up_nobody(shared, monkeypatch):
    pull = InProcessGrid.pull_messages
    release = threading.Event()

    def stall(grid, ids):
        replies = pull(grid, ids)
        if any(is_update(one) and name_site(shared, one) == "west" for one in replies):
            release.wait(120)
        return replies

    monkeypatch.setattr(InProcessGrid, "pull_messages", stall)
    shared.run(f"{PLAIN} rounds=4", REAL)
    release.set()
    assert count_updates(shared) == [6, 6, 0]


def test_a_late_update_is_abandoned_and_its_site_joins_again(shared, monkeypatch):
    delays = delay_replies(shared, monkeypatch, north=10, south=10, west=1000)
    shared.events[1] = lambda: delays.update(west=1)
    shared.run(MOMENTUM, f"{REAL} runtime.timeout_seconds=30")
    kinds = [kind for kind, client in read_events(shared.folder) if client == 2]
    assert kinds[:4] == ["dispatch", "abandon", "dispatch", "arrival"]
    check_simulation(shared, MOMENTUM)


@pytest.mark.parametrize(
    ("overrides", "keeps_state"),
    [
        (BUFFERED, False),
        (MOMENTUM, True),
        pytest.param(MOMENTUM, False, marks=pytest.mark.slow),
        pytest.param(BUFFERED, True, marks=pytest.mark.slow),
    ],
)
def test_a_killed_site_returns(shared, monkeypatch, overrides, keeps_state):
    def restart():
        shared.down.clear()
        if not keeps_state:
            shutil.rmtree(shared.home / "north/state")

    shared.events = {2: lambda: shared.down.add("north"), 3: restart}
    shared.carry = lambda one: () if is_lost(one) else (one,)
    numbers = itertools.count(1)

    def is_lost(message):
        return is_update(message) and name_site(shared, message) == "north" and next(numbers) == 3

    shared.run(overrides, REAL)
    events = read_events(shared.folder)
    assert ("arrival", 0) in events[events.index(("abandon", 0)) :]
    assert (("reset", 0) in events) != keeps_state
    check_simulation(shared, overrides)


def test_dispatch_pauses_while_too_few_sites_answer(shared, caplog):
    shared.events[2] = lambda: shared.down.update({"south", "west"})
    with pytest.raises(NodesMissing, match=r"needs 2 sites.* from sites south, west for 20 s"):
        shared.run(MOMENTUM, f"{REAL} runtime.min_nodes=2 runtime.patience_seconds=20")
    kinds = [kind for kind, _ in read_events(shared.folder)]
    sixth = [index for index, kind in enumerate(kinds) if kind == "arrival"][5]
    assert "dispatch" not in kinds[sixth:] and "waits for sites south, west" in caplog.text
    shared.down.clear()
    shared.run(MOMENTUM, REAL)
    check_simulation(shared, MOMENTUM)


def test_sites_that_answer_only_handshakes_end_the_run(shared):
    shared.carry = lambda one: () if is_update(one) else (one,)
    with pytest.raises(NodesMissing, match="no usable answer"):
        shared.run(PLAIN, f"{REAL} runtime.timeout_seconds=10 runtime.patience_seconds=10")


@pytest.mark.parametrize(
    ("runtime", "reason"),
    [(REAL, "site south has failed in 3"), ("runtime=flower strategy=fedavg", "from site south")],
)
def test_a_site_that_crashes_in_every_handshake_stops_the_run(shared, monkeypatch, runtime, reason):
    overrides = PLAIN if runtime == REAL else ""
    shared.run(f"{overrides} rounds=1", runtime)
    node_of = handlers.get_or_build_node

    def crash(request, limits):
        if request.partition == 1:
            raise MemoryError
        return node_of(request, limits)

    monkeypatch.setattr(handlers, "get_or_build_node", crash)
    delay_replies(shared, monkeypatch, north=50, west=50)
    with pytest.raises(NodesMissing, match=reason):
        shared.run(overrides, runtime)


def test_a_site_that_keeps_failing_stops_the_run(lab, monkeypatch):
    compute = strategy_responder._compute_response

    def fail(node, task):
        assert task.site.name != "west"
        return compute(node, task)

    monkeypatch.setattr(strategy_responder, "_compute_response", fail)
    delay_replies(lab, monkeypatch, north=2, south=2)
    with pytest.raises(NodesMissing, match="site west has failed in 3"):
        lab.run(PLAIN, REAL)


@pytest.mark.each_value
@pytest.mark.parametrize("overrides", [MOMENTUM, BUFFERED])
@pytest.mark.parametrize("place", ["site", "before event", "after event", "checkpoint"])
def test_a_killed_server_keeps_its_order(shared, monkeypatch, overrides, place):
    # The fast site makes several exchanges between two checkpoints.
    delay_replies(shared, monkeypatch, north=1, south=8, west=11)
    append = EventFile.append
    save = driver.save_checkpoint
    count = itertools.count(1)

    def append_event(file, event):
        is_due = event.kind == "arrival" and next(count) == 6
        if not (is_due and place == "before event"):
            append(file, event)
        if is_due:
            raise Killed

    def save_checkpoint(*arguments):
        if next(count) == 2:
            raise Killed
        save(*arguments)

    if place == "site":
        kill_at_update(shared, 8)
    elif place == "checkpoint":
        monkeypatch.setattr(driver, "save_checkpoint", save_checkpoint)
    else:
        monkeypatch.setattr(EventFile, "append", append_event)
    with pytest.raises(Killed):
        shared.run(overrides, REAL)
    before = read_events(shared.folder)
    with (shared.folder / "arrivals.csv").open("a") as file:
        file.write("99.000,arri")
    shared.run(overrides, REAL)
    after = read_events(shared.folder)
    assert after[: len(before)] == before and "reset" not in dict(after)
    check_simulation(shared, overrides)


def test_the_remedy_for_a_damaged_update_works(shared):
    kill_at_update(shared, 8)
    with pytest.raises(Killed):
        shared.run(MOMENTUM, REAL)
    for file in shared.folder.glob("checkpoint/update-*"):
        file.write_bytes(file.read_bytes()[:99])
    with pytest.raises(ConfigError, match=r"only the first 10 lines of arrivals.csv"):
        shared.run(MOMENTUM, REAL)
    file = shared.folder / "arrivals.csv"
    file.write_text("".join(file.read_text().splitlines(keepends=True)[:10]))
    shared.run(MOMENTUM, REAL)
    check_simulation(shared, MOMENTUM)


@pytest.mark.parametrize("overrides", [pytest.param(MOMENTUM, marks=pytest.mark.slow), BUFFERED])
def test_a_fast_site_keeps_its_state_at_a_resume_in_simulated_order(lab, caplog, overrides):
    overrides += " rounds=4 clock.seconds_per_step=[0.01,0.5,0.7]"
    kill_at_update(lab, 8)
    with pytest.raises(Killed):
        lab.run(overrides)
    lab.run(overrides)
    assert "initial state" not in caplog.text and "runtime.arrivals=real" in caplog.text
    assert lab.weights() == lab.undisturbed(overrides)


def test_a_stopped_run_resumes_and_a_finished_one_is_extended(shared):
    stop = shared.folder / ".stop"
    shared.events[2] = stop.touch
    shared.run(BUFFERED, REAL)
    assert len(read_rows(shared.folder)) == 3
    assert read_weights(shared.model_at("west")) == shared.weights()
    stop.unlink()
    shared.run(f"{BUFFERED} rounds=4", REAL)
    shared.run(BUFFERED, REAL)
    check_simulation(shared, BUFFERED)


def test_a_study_with_a_late_site_is_repeated_on_the_sites_tables(lab):
    overrides = "strategy=fedbuff strategy.buffer_size=2 strategy.epochs=1 evaluate.clients=true"
    lab.down = {"west"}
    lab.events[2] = lab.down.clear
    lab.run(overrides, f"{REAL} runtime.min_nodes=2")
    assert count_updates(lab)[2] > 0 and "abandon" not in dict(read_events(lab.folder))
    scores = [row["client_loss_mean"] for row in read_rows(lab.folder)]
    again = Lab(lab.home / "again")
    again.run(f"{overrides} clock=arrivals clock.path={lab.folder}")
    assert again.weights() == lab.weights()
    assert scores == [None] * 5 + [again.summary()["client_loss_mean"]]


def test_the_final_scores_wait_for_a_slow_site_and_name_a_silent_one(shared, monkeypatch, caplog):
    delay_replies(shared, monkeypatch, south=100)
    shared.carry = lambda one: () if name_site(shared, one) == "west" else (one,)
    shared.run(f"{PLAIN} evaluate.clients=true", f"{REAL} runtime.min_nodes=1")
    assert "the final scores do not include site west" in caplog.messages
    assert "south" in (shared.folder / "clients.csv").read_text()


@pytest.mark.parametrize("scores", [True, False])
@pytest.mark.parametrize("stop_seconds", [0, pytest.param(100, marks=pytest.mark.slow)])
def test_a_stop_ends_the_wait_for_open_requests(shared, monkeypatch, caplog, scores, stop_seconds):
    overrides = f"{MOMENTUM} evaluate.clients={scores}"
    stop = shared.folder / ".stop"
    began = transport.monotonic()
    pull = InProcessGrid.pull_messages

    def pull_messages(grid, ids):
        if shared.rounds_done() >= 5 and transport.monotonic() - began >= stop_seconds:
            stop.touch()
        return pull(grid, ids)

    def carry(message):
        # A node that trains answers no other message.
        is_busy = name_site(shared, message) == "west" and (shared.folder / "arrivals.csv").exists()
        return () if is_busy else (message,)

    with monkeypatch.context() as patch:
        patch.setattr(InProcessGrid, "pull_messages", pull_messages)
        patch.setattr(shared, "carry", carry)
        shared.run(overrides, REAL)
    assert stop_seconds < transport.monotonic() - began < stop_seconds + 30
    assert "the model has not reached site west" in caplog.text
    assert read_weights(shared.model_at("north")) == shared.weights()
    assert stop.exists() == scores and (shared.folder / "summary.json").exists() != scores
    stop.unlink(missing_ok=True)
    shared.run(overrides, REAL)
    assert read_weights(shared.model_at("west")) == shared.weights()
    assert not scores or "west" in (shared.folder / "clients.csv").read_text()
    check_simulation(shared, overrides)


def test_a_rule_on_rounds_bounds_the_updates_of_a_site():
    composed = compose(f"{PLAIN} {REAL} K=3 rounds=6")
    check_config_meets_site_rules(composed, Limits(require=("rounds<=18",)))
    with pytest.raises(Declined, match="one site may send all K updates"):
        check_config_meets_site_rules(composed, Limits(require=("rounds<=17",)))


@pytest.mark.parametrize(
    "goal",
    [
        "test_loss goal.target=99",
        pytest.param("sim_seconds goal.target=1e-6", marks=pytest.mark.slow),
    ],
)
def test_the_sites_score_a_model_that_has_reached_its_goal(shared, goal):
    shared.run(f"{PLAIN} evaluate.clients=true goal.metric={goal}", REAL)
    (row,) = read_rows(shared.folder)
    assert row["client_loss_mean"] > 0


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        ("strategy=fedavg", "needs an asynchronous strategy"),
        ("strategy=fedlocal.Method", "needs an asynchronous strategy"),
        ("strategy=halos", "regions"),
        ("strategy=async_diloco", "reads the simulated times"),
        ("K=6", "one client on each node"),
        ("attack=sign_flip attack.share=0.34", "a simulated attack"),
        ("runtime.secure_aggregation=true", "secure_aggregation.* asynchronous"),
        ("privacy=example privacy.noise=1", "asynchronous.* privacy=example"),
        ("privacy=client privacy.noise=1", "privacy"),
        ("evaluate.clients=true checkpoint.best=client_loss_mean", "only the final model"),
        ("evaluate.clients=true goal.metric=client_loss_mean goal.target=1", "goal.metric=client"),
        ("runtime.arrivals=true", "runtime.arrivals must be"),
    ],
)
def test_unsupported_runs_are_refused_by_name(shared, overrides, reason):
    with pytest.raises(ConfigError, match=reason):
        shared.run(f"{PLAIN} {overrides}", REAL)


def test_a_resume_cannot_change_the_kind_of_order(shared):
    shared.run(f"{PLAIN} rounds=1", runtime="")
    with pytest.raises(ConfigError, match=r"runtime.arrivals"):
        shared.run(PLAIN, REAL)
