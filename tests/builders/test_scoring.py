"""The keys `scoring.*` in a command, a resume and a sweep."""

import json

import pytest

pytestmark = pytest.mark.extended

SMALL = "K=2 H=1 rounds=2 model=logistic hydra.run.dir=run".split()


def test_a_resume_may_change_the_scoring(cli, here):
    assert cli(*SMALL).out.count("scoring: task=multiclass outputs=logits\n") == 1
    finished = cli(*SMALL, "scoring.ignore_index=0")
    assert "keeps its scores, although the scoring is now" in finished.out + finished.err
    resumed = cli("resume=run", "scoring.ignore_index=0", "rounds=3")
    assert "the scores change from round 3 on" in resumed.out + resumed.err
    again = cli("resume=run", "rounds=4")
    assert "scores change" not in again.out + again.err
    stored = json.loads((here / "run/summary.json").read_text())["scoring"]
    assert stored == {
        "task": "multiclass",
        "outputs": "logits",
        "ignore_index": 0,
        "first_round": 3,
    }


def test_a_sweep_notes_scores_of_different_targets(cli, here):
    outcome = cli(
        "-m", *SMALL[:-1], "scoring.ignore_index=null,0", "metrics=auroc", "hydra.sweep.dir=sweep"
    )
    first, second = (json.loads((here / f"sweep/{n}/summary.json").read_text()) for n in (0, 1))
    assert "test auroc" in outcome.out and f"{first['test_auroc']:.4g}" in outcome.out
    assert first["params_sha256"] == second["params_sha256"]
    assert first["test_accuracy"] != second["test_accuracy"]
    assert "run 1 classes without the target 0" in " ".join((outcome.out + outcome.err).split())


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("scoring.task=ranking", "must be one of multiclass, binary, multilabel, regression"),
        ("scoring.outputs=probs", "must be one of logits, probabilities"),
        ("scoring.ignore_index=0.5", "must be a whole number"),
        ("scoring.task=regression scoring.outputs=logits", "describes a classifier"),
        ("scoring.task=binary", "needs one output for each target"),
        ("+scoring=f1", "scoring must have keys"),
        ("+scoring.task=a name=${scoring.task}", "must be one of multiclass"),
    ],
)
def test_invalid_settings(cli, settings, message):
    assert message in cli(*SMALL, *settings.split()).refused


def test_a_misspelled_key_warns(cli):
    outcome = cli(*SMALL, "scoring.output=logits")
    assert "nothing reads the key scoring.output (did you mean outputs" in outcome.out + outcome.err
