"""Models travel only for a score or a saved file, judged by the sizes of the real messages."""

import json
from collections import Counter

import pytest
import torch
from rich.filesize import decimal
from safetensors.torch import load_file

from fedlocal import read_rows
from fedlocal.builders.run import build
from fedlocal.flower.protocol.transport import count_payload_bytes
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from fedlocal.utils.files.run_layout import STOP
from tests.support.flower.lab import NAMES, Lab
from tests.support.flower.traffic import SECURE

pytestmark = pytest.mark.extended

WIDE = "model.hidden=[400]"
# The 2,002 parameters of that model on the sites' tables, in float64.
MODEL_BYTES = 8 * 2002
# The keys, the version and the length in a reply.
REPLY_OVERHEAD = 36
METHOD = "tests.support.flower.own_methods.Plain"


def mark_slow(*values):
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


def name_purpose(request):
    if request.metadata.message_type != "evaluate":
        return request.metadata.message_type
    if "closing" in request.content:
        return "closing"
    return "scores" if request.content["pact"]["scores"] else "models"


def list_requests(lab, purpose):
    requests = (one for one in lab.messages if not one.metadata.reply_to_message_id)
    return [one for one in requests if name_purpose(one) == purpose]


def count_by_round(lab, purpose):
    """Return the number of requests per site, by the number of completed rounds."""
    counts = Counter(one.content["pact"]["round"] for one in list_requests(lab, purpose))
    return {done: count / len(NAMES) for done, count in counts.items()}


def count_downloads(lab, purpose):
    return sum(count_payload_bytes(one.content) for one in list_requests(lab, purpose))


def count_uploads(lab, purpose):
    ids = {one.metadata.message_id for one in list_requests(lab, purpose)}
    replies = (one for one in lab.messages if one.metadata.reply_to_message_id in ids)
    return sum(count_payload_bytes(one.content) for one in replies)


def count_bytes(lab, *purposes):
    return sum(count_downloads(lab, one) + count_uploads(lab, one) for one in purposes)


def read_count(lab):
    return json.loads((lab.folder / "sites.json").read_text())["exchanged"]


def read_advice(capsys):
    return [line for line in capsys.readouterr().out.splitlines() if "evaluate.every" in line]


@pytest.mark.parametrize(
    "strategy",
    [
        "choco_sgd",
        "moniqua strategy.on_clients=true",
        *mark_slow("overlap_local_sgd", "beer strategy.on_clients=true"),
        *mark_slow("noloco strategy.on_clients=true"),
        *mark_slow("squarm_sgd", "sparq_sgd", "cser", "cocod_sgd", "d_psgd", "d_pasgd", "d2"),
        *mark_slow("k_gt", "sgp", "slowmo_sgp", "qg_dsgdm", "relay_sgd", "ad_psgd"),
    ],
)
def test_uploads_are_those_of_the_ledger_and_one_final_model(lab, capsys, strategy):
    lab.run(f"strategy={strategy} rounds=3 {WIDE}")
    overhead = REPLY_OVERHEAD * len(list_requests(lab, "train"))
    assert 0 < count_uploads(lab, "train") <= 1.2 * lab.summary()["uplink_bytes"] + overhead
    assert count_by_round(lab, "models") in ({}, {3: 1})
    assert not count_by_round(lab, "scores")
    assert 1 < count_downloads(lab, "closing") / (len(NAMES) * MODEL_BYTES) < 1.1
    assert read_count(lab)["evaluation"] == 0
    assert not read_advice(capsys)


@pytest.mark.slow
def test_the_dense_relay_is_reported_and_the_final_model_is_no_evaluation(lab, capsys, caplog):
    lab.run(f"strategy=choco_sgd rounds=1 {WIDE}")
    assert count_downloads(lab, "train") > len(NAMES) * MODEL_BYTES
    assert "the server sends dense vectors" in caplog.text
    assert read_count(lab)["training"] == count_bytes(lab, "train") < count_bytes(lab, "models")
    assert not read_advice(capsys)


@pytest.mark.slow
def test_the_overhead_of_a_compressed_method_does_not_grow_with_the_model(tmp_path):
    for width in (40, 4000):
        lab = Lab(tmp_path / str(width))
        lab.run(f"strategy={METHOD} uplink=topk rounds=1 model.hidden=[{width}]")
        excess = count_uploads(lab, "train") - lab.summary()["uplink_bytes"]
        assert 0 < excess / len(NAMES) < 700


def test_all_columns_of_a_state_share_one_fetch_and_equal_the_simulation(lab):
    lab.share_data("dataset=digits K=3")
    overrides = "strategy=cser rounds=3 evaluate.every=2 evaluate.clients=true diagnostics=true"
    lab.run(overrides)
    assert count_by_round(lab, "models") == count_by_round(lab, "scores") == {2: 1, 3: 1}
    assert read_count(lab)["evaluation"] == count_bytes(lab, "models", "scores")
    line = f"{lab.data} {lab.model} H=2 batch_size=8 dtype=float64 runtime=loop {overrides}"
    sim = build(compose(line).cfg).strategy_simulation
    expected = run_to_completion(sim, initial_progress(sim)).history
    for row, simulated in zip(read_rows(lab.folder), expected, strict=True):
        del row["wall_seconds"], simulated["wall_seconds"]
        assert row == pytest.approx(simulated, abs=1e-12)


@pytest.mark.slow
def test_a_test_set_at_the_server_is_still_scored(lab):
    lab.run(f"strategy=choco_sgd rounds=2 dataset.test={lab.table('west')}")
    assert count_by_round(lab, "models") == {1: 1, 2: 1}
    assert all(row["test_loss"] > 0 for row in read_rows(lab.folder))


@pytest.mark.parametrize("strategy", ["easgd", *mark_slow("ifca")])
def test_no_model_is_fetched_if_the_server_has_the_saved_one(lab, strategy):
    lab.use_only("north", "south")
    lab.run(f"strategy={strategy} rounds=1 evaluate.clients=false")
    assert lab.weights() and not count_by_round(lab, "models")


@pytest.mark.slow
def test_a_goal_between_evaluations_asks_for_scores_once(lab):
    lab.run(
        "evaluate.clients=true evaluate.every=5 goal.metric=local_loss goal.target=9 goal.stop=true"
    )
    assert count_by_round(lab, "scores") == {1: 1}
    assert (lab.folder / "clients.csv").exists()


@pytest.mark.slow
def test_a_time_budget_ends_a_run_with_a_warm_up(lab):
    budget = "goal.metric=sim_seconds goal.target=0.01 evaluate.clients=true evaluate.every=5"
    lab.run(f"{budget} rate=linear rate.rounds=9 rate.warmup_steps=2")
    assert count_by_round(lab, "scores") == {1: 1}


def test_the_delivery_has_the_averaged_buffers_but_no_control_variate(lab):
    lab.run(f"strategy=scaffold rounds=1 model.batch_norm=true {WIDE}")
    saved = load_file(lab.folder / "model.safetensors")
    delivered = load_file(lab.model_at("west") / "model.safetensors")
    torch.testing.assert_close(delivered, saved, rtol=0, atol=0)
    assert any(one.any() for name, one in saved.items() if "running_mean" in name)
    size = sum(one.nbytes for one in saved.values())
    assert count_downloads(lab, "closing") < 1.1 * len(NAMES) * size


def test_costly_evaluations_get_one_line_and_another_right_after_a_resume(lab, capsys):
    overrides = f"strategy=choco_sgd diagnostics=consensus_distance {WIDE}"
    lab.run(f"{overrides} rounds=2")
    assert len(read_advice(capsys)) == 1
    assert all(row["consensus_distance"] > 0 for row in read_rows(lab.folder))
    evaluation = decimal(count_bytes(lab, "models"))
    training = decimal(count_bytes(lab, "train"))
    lab.run(f"{overrides} rounds=3")
    assert read_advice(capsys) == [
        f"evaluations have moved more bytes than training so far ({evaluation} against"
        f" {training}); evaluate.every=1 sets the number of rounds between them"
    ]


@pytest.mark.slow
@pytest.mark.parametrize("has_count", [True, False])
def test_a_resume_just_before_a_rare_evaluation_gets_no_line(lab, capsys, has_count):
    overrides = f"strategy=choco_sgd diagnostics=consensus_distance evaluate.every=3 {WIDE}"
    lab.events[1] = (lab.folder / STOP).touch
    lab.run(overrides)
    assert lab.rounds_done() == 2
    (lab.folder / STOP).unlink()
    if not has_count:
        stored = json.loads((lab.folder / "sites.json").read_text())
        del stored["exchanged"]
        (lab.folder / "sites.json").write_text(json.dumps(stored))
    lab.run(overrides)
    assert read_count(lab)["evaluation"] > 0
    assert not read_advice(capsys)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "lines"),
    [
        (f"strategy={METHOD}", 0),
        (f"strategy={METHOD} participation=0.3", 1),
        ("strategy=double_compression", 1),
    ],
)
def test_the_scores_of_sites_count_as_evaluations(lab, capsys, overrides, lines):
    lab.run(f"{overrides} rounds=2 evaluate.clients=true {WIDE}")
    count = read_count(lab)
    assert count["evaluation"] == count_bytes(lab, "scores")
    assert count["training"] == count_bytes(lab, "train")
    assert len(read_advice(capsys)) == lines == (count["evaluation"] > count["training"])


@pytest.mark.slow
def test_masked_rounds_count_as_training(lab):
    lab.pin_keys()
    lab.run(f"{SECURE} rounds=1")
    assert read_count(lab)["training"] == count_bytes(lab, "train") > 0


@pytest.mark.slow
def test_a_stop_reuses_the_models_of_the_last_evaluation(lab):
    lab.events[1] = (lab.folder / STOP).touch
    lab.run("strategy=choco_sgd diagnostics=consensus_distance")
    assert count_by_round(lab, "models") == {1: 1, 2: 1}
    assert lab.weights() == lab.undisturbed("strategy=choco_sgd rounds=2")


class ResultKeeper:
    """Saves the clients' models of the first round at the end of the run."""

    def __init__(self, path):
        self.path = path

    def on_round(self, run):
        if run.round == 1:
            self.result = run.result

    def on_end(self, run):
        torch.save(self.result.client_params, self.path)


@pytest.mark.slow
def test_a_callback_can_read_the_models_of_a_result_in_a_later_round(tmp_path):
    for rounds in (1, 4):
        keeper = f"+callbacks.keep._target_={__name__}.ResultKeeper"
        path = f"+callbacks.keep.path={tmp_path}/{rounds}.pt"
        Lab(tmp_path / str(rounds)).run(f"strategy=easgd rounds={rounds} {keeper} {path}")
    assert torch.equal(torch.load(tmp_path / "1.pt"), torch.load(tmp_path / "4.pt"))


@pytest.mark.parametrize("strategy", ["beer", *mark_slow("moniqua", "noloco")])
def test_a_resumed_rule_on_the_sites_equals_its_form_on_the_server(lab, strategy):
    overrides = f"strategy={strategy}"
    lab.run(f"{overrides} strategy.on_clients=true rounds=2")
    lab.run(f"{overrides} strategy.on_clients=true rounds=4")
    expected = lab.undisturbed(f"{overrides} rounds=4")
    torch.testing.assert_close(lab.weights(), expected, rtol=0, atol=1e-9)
