"""A site draws its own batches and noise, and the report states what it has done."""

import json
import random
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from scipy import stats

from fedlocal import read_rows
from fedlocal.flower.node.node import Node
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.objective.steps import private_gradients
from fedlocal.rounds.privacy.example import SiteAccount
from fedlocal.runs.results.tensor_files import read_dp_guarantee
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import NAMES, ROWS
from tests.support.flower.ruled_lab import PRIVATE, write_budget
from tests.support.flower.traffic import SECURE, site_of
from tests.support.rounds.private_runs import is_epsilon_of

pytestmark = pytest.mark.extended


@pytest.fixture
def keys(monkeypatch):
    """Replace the system's keys by seeded ones, so that statistical tests cannot fail by chance."""
    source = random.Random(0)
    monkeypatch.setattr(private_gradients, "os", SimpleNamespace(urandom=source.randbytes))
    return source


@pytest.fixture
def uploads(monkeypatch):
    """Collect the uploads that each site computes."""
    train, found = Node.train, {name: [] for name in NAMES}

    def record(node, *arguments):
        state, upload = train(node, *arguments)
        found[NAMES[node.clients[0]]].append(upload)
        return state, upload

    monkeypatch.setattr(Node, "train", record)
    return found


def lose_replies(lab, count):
    """Lose west's first replies in round 2."""
    left = [count]

    def carry(message):
        is_reply = message.metadata.reply_to_message_id and site_of(lab, message) == "west"
        is_update = is_reply and "uploads" in message.content and lab.rounds_done() == 1
        # An offer for the next masked sum has 132 bytes.
        if is_update and message.content["about"]["sizes"] != [132] and left[0]:
            left[0] -= 1
            return ()
        return (message,)

    lab.carry, lab.model = carry, f"{lab.model} runtime.patience_seconds=9999"


def test_the_draws_are_chacha20(monkeypatch):
    """The stream of a zero key and nonce is test vector 1 of RFC 8439, appendix A.1."""
    monkeypatch.setattr(private_gradients, "os", SimpleNamespace(urandom=bytes))
    words = private_gradients.SecretRandom().draw_integers(2, 64)
    assert words.astype("<i8").tobytes().hex() == "76b8e0ada0f13d90405d6ae55386bd28"


def test_batches_are_poisson_samples(keys):
    batches = [private_gradients.SecretRandom().draw_subset(50, 0.2) for _ in range(4000)]
    sizes = [*map(len, batches)]
    assert (np.mean(sizes), np.var(sizes)) == pytest.approx((10, 8), rel=0.05)
    assert np.bincount(np.concatenate(batches)) / 4000 == pytest.approx([0.2] * 50, abs=0.025)


def test_each_site_adds_the_noise_that_the_report_states(lab, keys, uploads):
    lab.set_rules(write_budget(8))
    lab.run("model.hidden=[4000] privacy=example privacy.epsilon=1 privacy.clip=0.5 H=1 rounds=2")
    sites = lab.summary()["privacy"]["sites"]
    assert sites[0]["noise"] < sites[1]["noise"] < sites[2]["noise"]
    for site, (name, rows) in zip(sites, ROWS.items(), strict=True):
        assert (site["name"], site["sampling_rate"], site["steps"]) == (name, 8 / rows, 2)
        assert 0.999 < site["epsilon"] <= 1
        assert site["epsilon"] == is_epsilon_of(site["noise"], 2, 8 / rows)
        scale = 0.1 * site["noise"] * 0.5 / 8
        first, second = (one.message.values[0].numpy() / scale for one in uploads[name])
        assert first.std() == pytest.approx(1, rel=0.02)
        assert stats.kstest(first, "norm").pvalue > 0.001
        assert abs(np.corrcoef(first, second)[0, 1]) < 0.03


@pytest.mark.parametrize(
    "rules",
    [pytest.param("", marks=pytest.mark.slow), write_budget(1e6)],
    ids=["no budget", "budget"],
)
def test_a_step_is_the_clipped_sum_over_the_expected_size(lab, uploads, monkeypatch, rules):
    secret, rates = private_gradients.SecretRandom, []
    normal, chosen = secret.draw_normal, np.array([0, 3, 4, 9, 19])
    monkeypatch.setattr(secret, "draw_normal", lambda *given: 0 * normal(*given) + 1)
    monkeypatch.setattr(secret, "draw_subset", lambda _, *given: rates.append(given) or chosen)
    lab.set_rules(rules)
    lab.model = "model=logistic"
    lab.run(f"{PRIVATE} privacy.clip=0.52 H=1 rounds=1")
    table = pd.read_csv(lab.table("west")).iloc[chosen]
    x = np.column_stack([table["age"] / 50 - 1, table["dose"] - 1, np.ones(5)])
    each = (0.5 - (table["outcome"] == "ill").to_numpy())[:, None] * x
    scales = np.minimum(1, 0.52 / np.linalg.norm(each, axis=1))
    assert scales.min() < scales.max() == 1 and rates == [(n, 8 / n) for n in ROWS.values()]
    expected = -0.1 * (scales @ each + 2 * 0.52) / 8
    np.testing.assert_allclose(uploads["west"][0].message.values[0], expected, rtol=1e-6)


def test_the_keys_decide_the_result_and_the_seed_does_not(lab, keys):
    lab.use_only("west")
    lab.model, settings = "model=logistic", f"{PRIVATE} batch_size=1 rounds=3"
    first, repeated = lab.run_in("1", settings), lab.run_in("2", settings)
    keys.seed(0)
    assert (lab.run_in("3", f"{settings} seed=5") == first).all() and (first != repeated).all()


@pytest.mark.parametrize("masks", [pytest.param("", marks=pytest.mark.slow), SECURE])
def test_no_loss_is_sent_and_runs_do_not_repeat(lab, uploads, masks):
    first, second = (lab.run_in(name, f"{PRIVATE} rounds=2 {masks}") for name in "12")
    assert (first != second).all()
    assert {one.loss.item() for own in uploads.values() for one in own} == {0}
    assert [row["local_loss"] for row in read_rows(lab.folder)] == [None, None]


@pytest.mark.parametrize(
    ("how", "steps"), [("runtime.min_nodes=3", [6, 6, 10]), (SECURE, [10] * 3)]
)
def test_repeated_requests_have_new_noise_and_are_counted(lab, uploads, how, steps):
    lose_replies(lab, 2)
    lab.run(f"{PRIVATE} rounds=3 {how}")
    report = lab.summary()["privacy"]
    assert [site["steps"] for site in report["sites"]] == steps
    assert [2 * len(own) for own in uploads.values()] == steps
    assert report["epsilon"] == is_epsilon_of(2, 10, 8 / 20)
    assert (uploads["west"][1].message.values != uploads["west"][2].message.values).all()


def test_repeated_requests_shorten_a_run_with_a_target_epsilon(lab):
    lose_replies(lab, 1)
    settings = f"privacy=example privacy.epsilon=1 H=1 rounds=4 {SECURE}"
    lab.run(settings)
    summary = lab.summary()
    assert summary["round"] == 3 and 0.999 < summary["epsilon"] <= 1
    lab.run(settings)
    assert lab.summary() == summary


def test_a_round_that_keeps_failing_stops_spending(lab, uploads):
    lose_replies(lab, 100)
    with pytest.raises(ConfigError, match="round 2 has failed 5 times, and every attempt costs"):
        lab.run(f"{PRIVATE} {SECURE}")
    assert len(uploads["north"]) == 1 + 5


def test_a_goal_on_epsilon_uses_the_sites_rates(lab):
    lab.use_only("south", "west")
    lab.run(f"{PRIVATE} batch_size=2 H=10 goal.metric=epsilon goal.target=1.4")
    done = lab.summary()["round"]
    assert 1.4 >= lab.summary()["epsilon"] == is_epsilon_of(2, 10 * done, 0.1)
    assert is_epsilon_of(2, 10 * done + 10, 0.1).expected > 1.4


def stop_in_round_3(lab):
    lab.events[2] = (lab.folder / ".stop").touch
    lab.run(PRIVATE)
    (lab.folder / ".stop").unlink()


def test_a_stop_costs_nothing_and_its_models_state_their_epsilon(lab):
    lab.use_only("west")
    stop_in_round_3(lab)
    for folder in (lab.folder, lab.model_at("west")):
        assert read_dp_guarantee(folder / "model.safetensors") == (
            is_epsilon_of(2, 6, 0.4),
            1e-5,
            "",
        )
    lab.run(PRIVATE)
    assert lab.summary()["epsilon"] == is_epsilon_of(2, 12, 0.4)


def test_a_site_whose_noise_has_fallen_refuses(lab, monkeypatch):
    lab.use_only("west")
    stop_in_round_3(lab)
    calibrate = SiteAccount.calibrate
    monkeypatch.setattr(SiteAccount, "calibrate", lambda *x: calibrate(*x)._replace(noise=1.5))
    with pytest.raises(ConfigError, match=r"it now has noise 1\.5 .* the run accounts for 2 "):
        lab.run(PRIVATE)


def test_a_run_without_its_record_or_a_report_of_noise_is_refused(lab):
    lab.use_only("west")
    stop_in_round_3(lab)
    (lab.folder / "requested_steps.json").unlink()
    with pytest.raises(ConfigError, match="is missing, and epsilon is unknown without it"):
        lab.run(PRIVATE)
    stored = json.loads((lab.folder / "sites.json").read_text())
    for site in stored["sites"]:
        site["outline"] = site["outline"].partition(', "noise"')[0] + "}"
    (lab.folder / "sites.json").write_text(json.dumps(stored))
    with pytest.raises(ConfigError, match="site west has not reported its noise"):
        lab.run(PRIVATE)


def test_statistics_that_are_given_as_public_knowledge_get_a_warning(lab, caplog):
    lab.use_only("west")
    for name, config in lab.configs.items():
        config["data"] = str(lab.table(name).rename(lab.home / name / "renamed.csv"))
    lab.run(f"{PRIVATE} rounds=1 dataset.preparation={lab.home}/columns.json")
    assert "epsilon does not count the statistics in dataset.preparation" in caplog.text


@pytest.fixture
def images(lab):
    lab.data = "dataset=on_nodes dataset.input_shape=[3,16,16] dataset.num_classes=2 K=3"
    for name, config in lab.configs.items():
        config["data"] = str(lab.home / name / "images")
        del config["columns"]
        for number in range(40):
            (folder := lab.home / name / "images" / "ab"[number % 2]).mkdir(0o777, True, True)
            Image.new("RGB", (16, 16), (number, 0, 0)).save(folder / f"MRN{number:02}.png")
    return lab.home / "west/images/b/MRN37.png"


def test_streamed_and_loaded_images_with_dropout_and_augmentation(lab, images, keys):
    lab.use_only("west")
    lab.model, settings = "model=dropout_cnn", f"{PRIVATE} augment=crop_flip rounds=1 H=1"
    loaded = lab.run_in("loaded", settings)
    keys.seed(0)
    np.testing.assert_allclose(
        lab.run_in("2", f"{settings} dataset.stream=true"), loaded, atol=1e-12
    )


@pytest.mark.parametrize("stream", ["", "dataset.stream=true"])
def test_file_names_stay_at_the_site(lab, images, capsys, stream):
    lab.use_only("west")
    Image.new("RGB", (9, 8)).save(images)
    with pytest.raises(NodesMissing):
        lab.run(f"{stream} batch_size=0 runtime.patience_seconds=0")
    assert "MRN37" in capsys.readouterr().err and lab.list_refusals()
    assert "MRN" not in str(lab.list_refusals())
