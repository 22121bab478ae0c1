"""The secret key of a private run: what is drawn from it, and where it is not."""

import base64
import json
import pickle
import random
import shutil
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from stat import S_IMODE
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from flwr.common.serde import recorddict_to_proto
from safetensors import safe_open
from safetensors.torch import save_file

import fedlocal
from fedlocal import ClientPrivacy, ExamplePrivacy, TreePrivacy
from fedlocal.builders.run import build
from fedlocal.migrations import upgrade
from fedlocal.objective.randomness.random_ops import KeyedStream
from fedlocal.report.command import main as report
from fedlocal.rounds.privacy.base import PrivateMethod
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.synchronous import sample_cohort
from fedlocal.runs.callbacks import StopAtSignal
from fedlocal.runs.results.tensor_files import read_dp_guarantee
from fedlocal.settings.compose import compose
from fedlocal.slots.mixing import PrivateMean, WeightedMean
from fedlocal.vectors import rng
from strategies import fedavg
from tests.support.flower.lab import Lab
from tests.support.released import find_stored

pytestmark = pytest.mark.extended

pytest.importorskip("dp_accounting")

RUN = "model=logistic K=20 participation=0.5 rounds=4 H=1 partition=iid"


@dataclass(frozen=True)
class NoisyMean(WeightedMean):
    def screen(self, state, updates, info):
        generator = random.Random(f"{info.seed} {info.round_index}")
        noise = [generator.gauss() for _ in range(8)]
        return updates._replace(changes=updates.changes + torch.tensor(noise).float()), state


@dataclass(frozen=True)
class OwnPrivacy(fedlocal.Privacy):
    def method(self, strategy, num_clients, participation, rounds):
        return PrivateMethod(strategy.beside(NoisyMean(), None), None)

    def check(self, sim):
        assert isinstance(sim.strategy.mixing, NoisyMean)


MECHANISMS = {
    "client": ClientPrivacy(),
    "clients": ClientPrivacy(place="clients"),
    "adaptive": ClientPrivacy(clip="adaptive"),
    "ftrl": TreePrivacy(),
    "example": ExamplePrivacy(),
    "own": OwnPrivacy(),
}


@pytest.fixture
def keys(monkeypatch):
    """The bytes of every key that the operating system has given."""
    drawn, draw = [], rng.os.urandom

    def record(count):
        drawn.append(value := draw(count))
        return value

    monkeypatch.setattr(rng, "os", SimpleNamespace(urandom=record))
    return drawn


def train(privacy, rounds=3, **settings):
    torch.manual_seed(0)
    clients = [(torch.randn(8, 3), torch.randint(2, (8,))) for _ in range(4)]
    return fedlocal.simulate(
        torch.nn.Linear(3, 2), clients, fedavg(lr=0.1, period=2), rounds=rounds, batch_size=4,
        privacy=privacy, progress=False, **settings,
    )  # fmt: skip


def reveals(content, keys):
    """Return whether bytes hold a key, or a part of it, in any usual spelling."""
    numbers = [int.from_bytes(key) for key in keys]
    forms = [key[8:16] for key in keys] + [key[::-1][8:16] for key in keys]
    forms += [base64.b64encode(key)[8:24] for key in keys]
    forms += [text[8:28].encode() for one in numbers for text in (f"{one}", f"{one:x}")]
    forms += [str(one % 2**64).encode() for one in numbers]
    return any(form in content for form in forms)


@pytest.mark.parametrize("name", MECHANISMS)
def test_the_noise_repeats_only_with_a_stated_seed(name):
    privacy = MECHANISMS[name]
    assert not torch.equal(train(privacy).params, train(privacy).params)
    first, same, other = (train(replace(privacy, seed=seed)) for seed in (1, 1, 2))
    assert torch.equal(first.params, same.params) and not torch.equal(first.params, other.params)


@pytest.mark.parametrize("name", MECHANISMS)
def test_the_first_and_the_last_bit_of_the_key_change_the_noise(name, monkeypatch):
    results = []
    for number in (0, 0, 1, 1 << 255):
        fixed = SimpleNamespace(urandom=number.to_bytes)
        monkeypatch.setattr(rng, "os", fixed)
        results.append(tuple(train(MECHANISMS[name]).params.tolist()))
    assert results[0] == results[1] and len({*results}) == 3


def test_a_key_has_256_bits_of_the_operating_system(monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr("os.urandom", lambda count: b"\xff" * count)
    assert rng.draw_secret_key() == 2**256 - 1


# The norms of the parameters under 0.10.0, whose noise came from the run's seed.
GOLDEN = {
    "client": 2.0074109258956674,
    "clients": 2.0206567789258574,
    "adaptive": 0.24517045779855584,
    "ftrl": 1.2027925216833275,
    "example": 0.1877432524213296,
}


@pytest.mark.parametrize("name", GOLDEN)
def test_the_seed_of_the_run_gives_the_golden_numbers(name):
    x = (torch.arange(96, dtype=torch.float64) % 7 / 4).reshape(4, 8, 3)
    model = torch.nn.Linear(3, 2).double()
    torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
    clients = [(part, (torch.arange(8) + k) % 2) for k, part in enumerate(x)]
    result = fedlocal.simulate(
        model, clients, fedavg(0.1, 2), 3, 4, participation=0.5, seed=3, batch_order="round",
        privacy=replace(MECHANISMS[name], seed=3), progress=False,
    )  # fmt: skip
    assert float(result.params.norm()) == pytest.approx(GOLDEN[name], rel=1e-10)


def test_the_noise_of_a_step_is_normal_and_depends_on_both_of_its_keys():
    first, other = (
        KeyedStream(torch.tensor(5), torch.tensor(second)).normal((100_000,), torch.float64)
        for second in (1, 2)
    )
    assert abs(first.mean()) < 0.01 and abs(first.std() - 1) < 0.01
    assert abs((first**4).mean() - 3) < 0.1 and abs((first * other).mean()) < 0.01


@pytest.mark.parametrize(
    ("privacy", "is_secret"),
    [("client", True), ("client sampling=uniform", True), ("example", False), ("ftrl", False)],
)
def test_the_cohorts_are_secret_if_the_account_relies_on_that(privacy, is_secret):
    sims = [build(compose(f"{RUN} K=100 privacy={privacy}").cfg).simulation for _ in range(2)]
    first, second = (sample_cohort(sim, init_run_state(sim))[0].tolist() for sim in sims)
    assert (first != second) == is_secret and 20 < len(first) < 80


@pytest.mark.parametrize("name", ["client", "example", "own"])
def test_a_checkpoint_keeps_the_key_for_its_owner(name, tmp_path, keys):
    settings = {"checkpoint": fedlocal.Checkpointing(every=1), "resume": tmp_path / "a"}
    early = train(MECHANISMS[name], rounds=2, **settings)
    assert S_IMODE((tmp_path / "a/checkpoint/state.pt").stat().st_mode) == 0o600
    assert not reveals(pickle.dumps(early), keys[:1])
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    first, second = (
        train(MECHANISMS[name], rounds=4, **settings | {"resume": tmp_path / one}) for one in "ab"
    )
    assert torch.equal(first.params, second.params) and "restarts" not in first.privacy


def test_a_call_that_ends_before_its_first_checkpoint_is_charged(tmp_path):
    def fail(run):
        raise ZeroDivisionError

    settings = {
        "rounds": 4,
        "checkpoint": fedlocal.Checkpointing(every=2),
        "resume": tmp_path / "a",
    }
    with pytest.raises(ZeroDivisionError):
        train(ClientPrivacy(), on_round=fail, **settings)
    assert train(ClientPrivacy(), **settings).privacy["rounds_charged_twice"] == 2


def test_a_custom_mechanism_that_has_lost_its_key_is_refused(tmp_path):
    class OwnMean(PrivateMean):
        pass

    class Own(ClientPrivacy):
        def mean(self, cohorts, noise):
            return OwnMean(noise=noise, expected=4, num_clients=4)

    settings = {"checkpoint": fedlocal.Checkpointing(every=2), "resume": tmp_path / "a"}
    with pytest.raises(ZeroDivisionError):
        train(Own(), on_round=lambda run: 1 / 0, **settings)
    with pytest.raises(ValueError, match="no checkpoint has kept its key"):
        train(Own(), **settings)


def test_a_job_that_ends_before_its_first_checkpoint_is_charged(cli, monkeypatch):
    line = f"{RUN} privacy=client checkpoint.every=2 hydra.run.dir=run".split()
    with monkeypatch.context() as patch:
        patch.setattr(StopAtSignal, "on_round", lambda self, run: sys.exit(137))
        assert cli(*line).code == 137
    assert cli(*line).code == 0
    assert json.loads(Path("run/summary.json").read_text())["privacy"]["rounds_charged_twice"] == 2


@pytest.mark.parametrize("privacy", ["client", "example"])
def test_only_the_checkpoint_has_the_key(cli, here, keys, privacy):
    line = (
        f"{RUN} privacy={privacy} checkpoint.keep=true evaluate.clients=true tracking=several"
        " tracking.use=[wandb,mlflow,tensorboard] tracking.wandb.mode=offline"
    )
    outcomes = [
        cli("-m", *line.split(), "seed=0,1", "hydra/launcher=stacked", "hydra.sweep.dir=s", length)
        for length in ("rounds=2", "rounds=4")
    ]
    assert [one.code for one in outcomes] == [0, 0]
    assert not reveals("".join(one.out + one.err for one in outcomes).encode(), keys)
    files = {file: file.read_bytes() for file in here.rglob("*") if file.is_file()}
    holders = [file for file, content in files.items() if reveals(content, keys)]
    assert sorted(holders) == [here / f"s/{job}/checkpoint/state.pt" for job in "0123"]
    held = [[key for key in keys if reveals(files[one], [key])] for one in holders]
    assert len({key for (key,) in held}) == 4

    for pattern in ("*.wandb", "mlflow.db", "events.out.tfevents.*"):
        record = b"".join(content for file, content in files.items() if file.match(pattern))
        assert b"epsilon" in record
        for word in "train_loss local_loss test_loss client_loss answered uplink_bytes".split():
            assert word.encode() not in record, (pattern, word)
        assert b"partition.npz" not in record
    uploaded = {file.name for file in files if "artifacts" in file.parts and "mlruns" in file.parts}
    assert uploaded == {"model.safetensors"}


def test_trackers_get_the_scores_on_other_peoples_examples(cli, here):
    x, y = np.random.default_rng(0).normal(size=(80, 3)), np.arange(80) % 2
    np.savez("d.npz", x_train=x[:60], y_train=y[:60], x_test=x[60:], y_test=y[60:])
    line = (
        f"{RUN} K=4 dataset=npz dataset.path=d.npz dataset.validation_fraction=0.2 privacy=client"
    )
    for name, seed in (("secret", "null"), ("simulated", 0)):
        given = f"privacy.seed={seed}", "tracking=tensorboard", f"hydra.run.dir={name}"
        assert cli(*line.split(), *given).code == 0
        (events,) = Path(name).glob("tensorboard/events*")
        assert b"test_loss" in events.read_bytes()
        for word in (b"validation_loss", b"train_loss"):
            assert (word in events.read_bytes()) == (name == "simulated")


@pytest.mark.parametrize("privacy", ["client", "example"])
def test_no_message_and_no_site_has_a_key(tmp_path, keys, privacy):
    lab = Lab(tmp_path)
    if privacy == "example":
        lab.simulate_clients()
    lab.run(f"rounds=2 privacy={privacy} privacy.delta=1e-6 checkpoint.keep=true")
    for message in lab.messages:
        assert not reveals(recorddict_to_proto(message.content).SerializeToString(), keys)
    files = (file for file in lab.home.rglob("*") if file.is_file())
    holders = [file for file in files if reveals(file.read_bytes(), keys)]
    assert holders == [lab.folder / "checkpoint/state.pt"]


def test_nodes_draw_new_noise_for_each_run(tmp_path):
    lab = Lab(tmp_path)
    lab.simulate_clients()
    weights = []
    for name in "ab":
        lab.folder = lab.home / "runs" / name
        lab.run("rounds=1 privacy=example privacy.delta=1e-6")
        weights.append(lab.weights())
    assert weights[0] != weights[1]


def test_a_checkpoint_has_a_guarantee_only_if_all_its_rounds_had_a_key(summary):
    private = *RUN.split(), "dataset=synthetic", "privacy=client"
    earlier = find_stored("8fb1f4b/folders/private/client")
    weights = f"model.initial_weights={earlier}"
    assert summary(*private, weights, name="after")["epsilon"] == float("inf")
    first = summary(*private, "checkpoint.keep=true")["epsilon"]
    Path("run/summary.json").unlink()
    second = summary(*private, "model.initial_weights=run", name="second")["epsilon"]
    assert second == pytest.approx(2 * first)


def test_a_model_of_an_earlier_release_has_a_guarantee_only_from_its_sites(tmp_path):
    path = tmp_path / "model.safetensors"
    save_file({"w": torch.ones(1)}, path, {"fedlocal_epsilon": "1", "fedlocal_delta": "0"})
    assert "guesses the run's seed" in read_dp_guarantee(path).caveat
    (tmp_path / "requested_steps.json").touch()
    assert read_dp_guarantee(path) == (1, 0, "")
    stored = {"format": 7, "versions": {}, "privacy": {"epsilon": 1}}
    assert "guesses the run's seed" in upgrade("summary", stored, path)["privacy"]["caveat"]


def test_a_simulation_says_that_it_has_no_secret(summary):
    assert "caveat" not in summary(*RUN.split(), "privacy=client")["privacy"]
    caveat = summary(*RUN.split(), "privacy=client", "privacy.seed=0")["privacy"]["caveat"]
    assert "does not hold against anyone who knows privacy.seed" in caveat
    assert safe_open("run/model.safetensors", "pt").metadata()["fedlocal_caveat"] == caveat
    tuned = summary(*RUN.split(), "privacy=client", "model.initial_weights=run", name="tuned")
    assert tuned["epsilon"] == float("inf")


def test_the_sites_own_data_take_no_seed(tmp_path):
    lab = Lab(tmp_path)
    with pytest.raises(Exception, match=r"privacy.seed marks a repeatable simulation"):
        lab.run("privacy=client privacy.seed=0")


@pytest.mark.parametrize(
    "line",
    [
        "",
        "faults=dropout faults.probability=0.8",
        "deadline=drop deadline.seconds=1e-9",
    ],
)
def test_the_count_of_steps_does_not_tell_whether_anyone_took_part(cli, here, line):
    given = f"{RUN} participation=0.05 rounds=12 H=2 privacy=client hydra.run.dir=run {line}"
    assert cli(*given.split()).code == 0
    assert [row["local_steps"] for row in fedlocal.read_rows(Path("run"))] == [*range(2, 26, 2)]


def test_a_message_to_a_site_says_nothing_of_the_others(tmp_path):
    lab = Lab(tmp_path)
    lab.run("rounds=6 privacy=client privacy.delta=1e-6 participation=0.6")
    heads = (one.content.config_records.get("pact", {}) for one in lab.messages)
    requests = [head for head in heads if head.get("round") and head["steps"]]
    assert {len(head["invited"]) for head in requests} == {1}
    assert len({head["first-step"] / head["round"] for head in requests}) == 1


def test_a_page_with_a_private_run_has_only_what_trackers_get(cli, here):
    pytest.importorskip("plotly")
    x, y = np.random.default_rng(0).normal(size=(80, 3)), np.arange(80) % 2
    np.savez("d.npz", x_train=x[:60], y_train=y[:60], x_test=x[60:], y_test=y[60:])
    line = f"{RUN} K=4 dataset=npz dataset.path=d.npz dataset.validation_fraction=0.2"
    for name, more in ("secret", "privacy=client"), ("open", "privacy=client privacy.seed=0"):
        assert cli(*f"{line} {more} hydra.run.dir={name}".split()).code == 0
    exact = 'id="partitions"', "validation loss", "train loss", "megabytes", "local steps"
    for folders in ["open"], ["secret"], ["open", "secret"]:
        report([*folders, "--html", "--out", "out"])
        page = Path("out/report.html").read_text().partition("<script>")[0]
        is_private = "secret" in folders
        assert "test loss" in page and "epsilon" in page
        assert {word in page for word in exact} == {not is_private}
        table = Path("out/summary.md").read_text()
        assert "validation loss" in table and ("not private" in table) == is_private
