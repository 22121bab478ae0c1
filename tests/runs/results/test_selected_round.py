"""A result that selects a round has the models of a run that ends with that round."""

import pickle

import pytest
import torch
from safetensors.torch import load_file

import fedlocal
from fedlocal import Checkpointing, Goal
from strategies import ditto, fedavg, scaffold
from tests.support.problems.ragged import ragged_clients, small_model

pytestmark = pytest.mark.extended

TESTS = [(x + 0.1, y) for x, y in ragged_clients()]
# The loss falls, so this selects an early round.
WORST = Checkpointing(best="client_loss_mean", mode="max")


class Keeping(fedlocal.Method):
    keeps_models = True


def simulate(strategy, rounds, **options):
    return fedlocal.simulate(
        small_model(), ragged_clients(), strategy, rounds, 4, client_test=TESTS, **options
    )


def describe_models(result):
    models = result.model, result.client_model(1)
    tensors = [model.state_dict() for model in models if model is not None]
    return [*tensors, result.params, result.client_params, result.personal_tensors()]


def assert_same_models(result, expected):
    torch.testing.assert_close(describe_models(result), describe_models(expected), rtol=0, atol=0)
    assert result.client_scores == expected.client_scores


def read_models(folder, suffix=""):
    patterns = f"model{suffix}.s*", f"personal{suffix}.s*", f"client_models{suffix}/*"
    return [load_file(path) for one in patterns for path in sorted(folder.glob(one))]


@pytest.mark.parametrize(
    "strategy",
    [scaffold(0.1, 2), ditto(0.1, 2), fedlocal.Method(), Keeping()],
    ids=["scaffold", "ditto", "method", "keeping"],
)
def test_all_models_are_those_of_the_selected_round(strategy, tmp_path):
    result = simulate(strategy, 4, checkpoint=WORST)
    selected = result.summary()["model_round"]
    assert selected == len(result.best.history) < len(result.history) == 4
    short, whole = simulate(strategy, selected), simulate(strategy, 4)
    assert_same_models(result, short)
    assert_same_models(result.last, whole)
    assert result.summary()["params_sha256"] == whole.summary()["params_sha256"]
    for name, each in {"run": result, "short": short, "whole": whole}.items():
        each.save(tmp_path / name)
    for suffix, name in {"": "short", ".best": "short", ".last": "whole"}.items():
        found, expected = read_models(tmp_path / "run", suffix), read_models(tmp_path / name)
        assert expected
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
    tables = ((tmp_path / name / "clients.csv").read_text() for name in ("run", "short"))
    assert len({*tables}) == 1
    # No other round's models remain beside those of a later result.
    result.last.save(tmp_path / "run")
    assert not [*(tmp_path / "run").glob("*.last*"), *(tmp_path / "run").glob("*.best*")]


def test_a_pickled_result_keeps_both_rounds():
    result = simulate(scaffold(0.1, 2), 3, checkpoint=WORST)
    copy = pickle.loads(pickle.dumps(result))
    assert_same_models(copy, result)
    assert_same_models(copy.last, result.last)


def test_a_callback_sees_the_models_of_its_round():
    seen = []

    class Note(fedlocal.Callback):
        def on_round(self, run):
            seen.append([run.model.state_dict(), run.client_model(0).state_dict()])

    result = simulate(fedavg(0.1, 2), 3, checkpoint=WORST, callbacks=Note())
    torch.testing.assert_close(seen[-1], [result.last.model.state_dict()] * 2, rtol=0, atol=0)
    assert not torch.equal(result.params, result.last.params)


def test_a_resume_without_patience_drops_the_selected_round(tmp_path):
    patience = Goal("client_loss_mean", mode="max", patience=1)
    first = simulate(fedavg(0.1, 2), 5, goal=patience, resume=tmp_path)
    assert len(first.best.history) < len(first.history) < 5
    assert_same_models(simulate(fedavg(0.1, 2), 5, resume=tmp_path), simulate(fedavg(0.1, 2), 5))
