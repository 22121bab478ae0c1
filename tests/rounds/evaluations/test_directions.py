"""Goals, best rounds and reports agree on whether larger values of a metric are better."""

import csv

import pytest

import fedlocal
import strategies
from fedlocal import TopKAccuracy
from fedlocal.report import write
from fedlocal.report.analysis.results import get_metric_direction
from fedlocal.report.command import main as report
from fedlocal.rounds.evaluations.columns import infer_higher_is_better
from fedlocal.rounds.goal import is_larger_better
from tests.support.problems import ragged
from tests.support.report.folders import run_folder


@pytest.fixture(autouse=True)
def skip_drawing(monkeypatch):
    """These tests read only the tables of a report."""
    monkeypatch.setattr(write, "draw_training_curves", lambda groups, path, *_: path.touch())


def best(folder, *options):
    report([str(folder), "--compare", "lr", *options])
    with (folder / "comparison.csv").open(newline="") as file:
        return {row["a"] for row in csv.DictReader(file)}


@pytest.mark.extended
def test_the_lowest_perplexity_wins(tmp_path):
    for lr, value in ((0.1, 30.0), (0.2, 10.0), (0.3, 20.0)):
        columns = dict.fromkeys(("test_perplexity", "validation_perplexity"), (value,))
        run_folder(tmp_path / str(lr), f"lr={lr}", accuracies=(0.5,), columns=columns)
    assert best(tmp_path, "--columns", "test_perplexity") == {"0.2"}
    report([str(tmp_path), "--best", "lr", "--by", "validation_perplexity"])
    with (tmp_path / "groups.csv").open(newline="") as file:
        assert [row["lr"] for row in csv.DictReader(file)] == ["0.2"]


@pytest.mark.extended
@pytest.mark.parametrize("higher", [True, False])
def test_a_metric_of_the_user_declares_its_direction(tmp_path, higher):
    class Own(TopKAccuracy):
        higher_is_better = higher

    clients, values = ragged.ragged_clients(), {}
    for lr in (0.0001, 0.5):
        given = {"test": clients[2], "metrics": {"background": Own(1)}, "progress": False}
        result = fedlocal.simulate(ragged.small_model(), clients, strategies.fedavg(lr), 3, **given)
        result.save(tmp_path / str(lr), lr=lr)
        values[str(lr)] = result.history[-1]["test_background"]
    assert len({*values.values()}) == 2
    expected = (max if higher else min)(values, key=values.get)
    assert best(tmp_path, "--columns", "test_background") == {expected}


@pytest.mark.parametrize(
    ("column", "sign"),
    [
        *(("test_perplexity", -1), ("epsilon", -1), ("test_f1_loss", -1)),
        *(("test_r2", 1), ("client_macro_f1_mean", 1), ("test_background_accuracy", 1)),
    ],
)
def test_goals_and_reports_read_a_name_alike(column, sign):
    assert get_metric_direction(column) == sign and is_larger_better(column) == (sign > 0)


NAMES = {
    True: "foreground_dice background_iou ground_truth_recall top5accuracy f1score macroF1 r2_score"
    " accuracy_per_round loss_weighted_accuracy client_foreground_dice_p10 client_loss_n auc"
    " top_k last_round_dice accuracy_gain client_accuracy_worst10 mIoU dice_after_5_steps"
    " spanf1 cvr2",
    False: "rmse nrmse logloss losses loss2 lossG dice_loss loss_dice f1loss loss_layer2 round"
    " rounds best_round rounds_to_accuracy megabytes sim_seconds local_steps background_error"
    " foreground_hausdorff top_k_error client_accuracy_std loss_gap bytes_per_round"
    " loss_minus_optimum round_trip_time round_cost",
    None: "background surround glossary lossless_share layer2 conf1 f10 maestro inaccuracy neg_mse"
    " accuracy_drop loss_reduction one_minus_f1 steps_per_second lr neg_dice dice_5_steps"
    " neg_loss tpr_at_1_fpr coverage_at_5_error error_detection_rate time_to_accuracy cost_per_acc"
    " recall_disparity jaccard_dist dice_ce acc_std",
}


@pytest.mark.parametrize("expected", NAMES)
def test_names_are_read_as_whole_words(expected):
    assert [
        name for name in NAMES[expected].split() if infer_higher_is_better(name) is not expected
    ] == []


def test_a_declaration_does_not_apply_to_another_metric():
    declared = {"fit": True, "bad_fit": False, "fit_loss": None}
    columns = "test_fit", "client_tuned_fit_mean", "test_fit_1", "test_bad_fit", "test_fit_loss"
    assert [infer_higher_is_better(one, declared) for one in columns] == [True] * 3 + [False] * 2


def keep_best(method, name, rounds=4, mode="auto", **options):
    clients = ragged.ragged_clients()
    return fedlocal.simulate(
        *(ragged.small_model(), clients, method(lr=0.1, period=2), rounds),
        test=clients[2],
        metrics={name: lambda output, target: float(output.softmax(1).amax(1).mean())},
        checkpoint=fedlocal.Checkpointing(best=f"test_{name}", mode=mode, every=1, keep=True),
        progress=False,
        **options,
    )


@pytest.mark.extended
@pytest.mark.parametrize("method", [strategies.fedavg, fedlocal.Method])
def test_every_method_keeps_the_best_round_or_asks(method):
    result = keep_best(method, "foreground_dice")
    values = [row["test_foreground_dice"] for row in result.history]
    assert result.best.history[-1]["test_foreground_dice"] == max(values) > min(values)
    with pytest.raises(ValueError, match=r"give checkpoint\.mode=max or"):
        keep_best(method, "background")


@pytest.mark.extended
def test_a_report_asks_for_an_unknown_direction(tmp_path, capsys):
    for lr in (0.1, 0.2):
        columns = {"test_background": (lr,)}
        run_folder(tmp_path / str(lr), f"lr={lr}", accuracies=(0.5,), columns=columns)
    for options, message in (
        ("--best lr --by test_background", "give --maximize test_background or"),
        ("--maximize test_backgrund", "did you mean test_background"),
        ("--maximize test_loss --minimize test_loss", "both name test_loss"),
    ):
        with pytest.raises(SystemExit):
            report([str(tmp_path), *options.split()])
        assert message in capsys.readouterr().err
    assert best(tmp_path, "--columns", "test_background", "--maximize", "test_background") == {
        "0.2"
    }


@pytest.mark.extended
def test_a_resume_warns_of_a_best_round_in_the_wrong_direction(tmp_path, capsys):
    keep_best(fedlocal.Method, "foreground_dice", mode="min", resume=tmp_path)
    keep_best(fedlocal.Method, "foreground_dice", 5, mode="min", resume=tmp_path)
    assert "did not keep" not in capsys.readouterr().err
    result = keep_best(fedlocal.Method, "foreground_dice", 6, resume=tmp_path)
    warning = "did not keep the round with the best test_foreground_dice up to round 5"
    assert warning in capsys.readouterr().err
    assert len(result.history) == 6
