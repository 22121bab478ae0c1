"""A fault at any step of the protocol ends in the right sum, or in a stop that can be resumed."""

import shutil
from functools import partial
from itertools import product
from math import nan

import pytest
from flwr.app import RecordDict

from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.node.node import Node
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.flower.secure.masks import Masker
from fedlocal.settings.errors import ConfigError
from fedlocal.vectors.trees import tree_map
from tests.support.flower.traffic import masked_payloads, payload, run, site_of, step_of

pytestmark = pytest.mark.extended

# Both sides keep a state, and broadcasts are changes.
RUN = "strategy=scaffold downlink=qsgd rounds=3"
STEPS = ["request for an offer", "offer", "terms", "masked reply"]
slow = partial(pytest.param, marks=pytest.mark.slow)


class Killed(BaseException):
    pass


@pytest.fixture(scope="module")
def known():
    return []


@pytest.fixture
def expected(lab, known):
    lab.simulate_clients()
    if not known:
        known.append(run(lab, RUN, "undisturbed"))
    return known[0]


def disturb(lab, step, fault):
    """Apply a fault to one message of south; return the list that receives this message."""
    hit, held = [], []

    def carry(message):
        if (step_of(lab, message), site_of(lab, message)) != (step, "south"):
            return (message,)
        if hit or ("offer" not in step and lab.rounds_done() < 1):
            return (held.pop(), message) if held else (message,)
        hit.append(message)
        if fault == "server killed":
            raise Killed
        if fault.startswith("node killed"):
            lab.grid._nodes[[*lab.grid._nodes][1]].context.state = RecordDict()
        if fault == "damaged":
            data = payload(message)
            message.content["uploads"]["payloads"].data = bytes([data[0] ^ 1]) + data[1:]
        held.extend([message] * (fault == "late"))
        return (message,) * {"late": 0, "node killed": 0, "twice": 2}.get(fault, 1)

    lab.carry = carry
    return hit


def assert_masks_are_fresh(payloads):
    # Each reply ends with a masked zero, before the next offer and the checksum.
    masks = [one[-148:-132] for one in payloads]
    assert len({*masks}) == len(masks) >= 9


DISTURBANCES = [
    *product(STEPS, ("late", "twice", "node killed", "node killed, delivered")),
    *product(STEPS[1::2], ["damaged"]),
]
# Every step and every fault.
USUAL = [
    ("request for an offer", "late"),
    ("offer", "damaged"),
    ("offer", "node killed, delivered"),
    ("terms", "twice"),
    ("masked reply", "late"),
    ("masked reply", "node killed"),
    ("masked reply", "damaged"),
]


@pytest.mark.parametrize(
    ("step", "fault"),
    [pair if pair in USUAL else slow(*pair) for pair in DISTURBANCES],
)
def test_a_disturbed_message_changes_no_bit(lab, expected, step, fault):
    hit = disturb(lab, step, fault)
    assert run(lab, RUN) == expected and hit
    assert_masks_are_fresh(masked_payloads(lab))


@pytest.mark.parametrize("step", [*map(slow, STEPS[:-1]), STEPS[-1]])
def test_a_killed_server_resumes_with_new_masks(lab, expected, step):
    disturb(lab, step, "server killed")
    with pytest.raises(Killed):
        run(lab, RUN)
    before = masked_payloads(lab)
    clear_node_caches()
    assert run(lab, RUN) == expected
    assert_masks_are_fresh(before + masked_payloads(lab))


def test_a_private_run_resumes_and_is_charged_for_the_repeated_round(lab):
    private = "privacy=example privacy.noise=2"
    disturb(lab, "masked reply", "server killed")
    with pytest.raises(Killed):
        run(lab, f"{private} rounds=2")
    run(lab, f"{private} rounds=2")
    epsilon = lab.summary()["epsilon"]
    run(lab, f"{private} rounds=3", "plain", secure=False)
    assert epsilon == pytest.approx(lab.summary()["epsilon"])


def test_masks_that_do_not_cancel_are_noticed(lab, expected, monkeypatch, caplog):
    pair_keys, wrong = Masker.derive_pair_keys, iter([b"another model"])
    monkeypatch.setattr(
        Masker, "derive_pair_keys", lambda *a: pair_keys(*a[:-1], next(wrong, a[-1]))
    )
    assert run(lab, RUN) == expected and "the masks do not cancel" in caplog.text


def test_a_missing_site_makes_the_round_wait(lab, expected, caplog):
    lab.events[1] = lambda: lab.down.add("west")
    with pytest.raises(NodesMissing, match="no usable answer from site west"):
        run(lab, f"{RUN} runtime.patience_seconds=20")
    assert len(masked_payloads(lab)) == 3 and "waits for site west" in caplog.text
    lab.down.clear()
    clear_node_caches()
    assert run(lab, RUN) == expected


def test_changed_data_stop_the_run(lab):
    lab.events[1] = lambda: lab.replace_data("south", 30)
    with pytest.raises(ConfigError, match="before and after the change could reveal"):
        run(lab, "rounds=3")
    lab.replace_data("south", 30, seed=1)
    assert run(lab, "rounds=3") == run(lab, "rounds=3", "undisturbed")


def test_a_lost_state_stops_the_run(lab):
    lab.events[1] = lambda: shutil.rmtree(lab.home / "west/state")
    with pytest.raises(ConfigError, match="at site west, this node has lost the state"):
        run(lab, "strategy=fedavg")


@pytest.mark.parametrize("runtime", ["", "runtime=flower"])
def test_a_plain_run_does_not_continue_as_a_secure_one(lab, runtime):
    lab.run("rounds=1", runtime)
    with pytest.raises(ConfigError, match="holds another run"):
        run(lab, "rounds=2", lab.folder.name)


@pytest.mark.parametrize(("value", "guard"), [(nan, "stop"), slow(5e6, "stop"), (-5e6, "off")])
def test_a_number_that_cannot_be_masked_ends_the_run(lab, monkeypatch, value, guard):
    train = Node.train

    def spoiled(node, state, delivery, positions):
        state, uploads = train(node, state, delivery, positions)
        if (node.clients[0], delivery.plan.round_index) == (1, 1):
            uploads = uploads._replace(message=tree_map(lambda t: t + value, uploads.message))
        return state, uploads

    monkeypatch.setattr(Node, "train", spoiled)
    lab.simulate_clients()
    run(lab, f"dtype=float32 guard={guard}")
    assert "a number at site south is not finite, or too large" in lab.summary()["divergence"]
    assert lab.rounds_done() == 2 and len(masked_payloads(lab)) == 5
    assert not lab.model_at("north").exists()


def test_a_gradient_that_is_not_finite_ends_the_run(lab, monkeypatch):
    gradients = Node.compute_gradients
    monkeypatch.setattr(
        Node, "compute_gradients", lambda n, *a: gradients(n, *a) / int(n.clients[0])
    )
    lab.simulate_clients()
    run(lab, "strategy=mime")
    assert "the gradient of client 0 is not finite" in lab.summary()["divergence"]


def test_a_server_state_that_is_not_finite_ends_the_run(lab):
    lab.simulate_clients()
    run(lab, "strategy=scaffold strategy.server_lr=1e300")
    assert "the server's state is not finite" in lab.summary()["divergence"]
