"""The method that docs/contributing/add-a-method.md adds, and two more examples, as they stand."""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest
from hydra.core.global_hydra import GlobalHydra
from torch.nn.utils import parameters_to_vector

import fedlocal
import strategies
from tests.support.manual_examples import (
    BLOCK,
    COMPANION,
    DOCS,
    LOSS,
)
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.problems.ragged import ragged_clients, small_model

pytestmark = pytest.mark.extended

STRATEGY, CONF, TEST = BLOCK.findall((DOCS / "contributing/add-a-method.md").read_text())


def loaded(name: str, path: Path, text: str):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    spec = spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def added(tmp_path, monkeypatch):
    """The strategy's file and yaml, where their kind is found."""
    monkeypatch.setitem(sys.modules, "strategies.cyclic_median", None)
    module = loaded("strategies.cyclic_median", tmp_path / "strategies/cyclic_median.py", STRATEGY)
    monkeypatch.setattr(strategies, "cyclic_median", module.cyclic_median, raising=False)
    (tmp_path / "conf/strategy").mkdir(parents=True)
    (tmp_path / "conf/strategy/cyclic_median.yaml").write_text(CONF)
    return tmp_path


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_its_test_passes(added, runtime):
    test = loaded("test_cyclic_median", added / "tests/test_cyclic_median.py", TEST)
    del sys.modules["test_cyclic_median"]
    test.test_clients_take_turns_and_the_median_counts(runtime)


def test_it_is_a_choice_on_the_command_line(added, monkeypatch, capsys):
    from fedlocal.cli.main import main

    GlobalHydra.instance().clear()
    monkeypatch.chdir(added)
    conf = f"file://{added.as_posix()}/conf"
    monkeypatch.setattr(
        sys, "argv",
        ["fedlocal", f"hydra.searchpath=[{conf!r}]", "strategy=cyclic_median", "K=10",
         "participation=0.3", "rounds=3", "device=cpu", "hydra.run.dir=run"],
    )  # fmt: skip
    main()
    assert "strategy=cyclic_median" in capsys.readouterr().out
    assert len((added / "run/metrics.csv").read_text().splitlines()) == 4


def test_the_companion_is_that_of_ditto():
    exec(COMPANION, written := {"__name__": __name__})
    problem = least_squares()
    companion = written["Nearby"](pull=0.5)
    found = simulate(problem, strategies.fedavg(0.05, 4), 3, companion=companion)
    expected = simulate(problem, strategies.ditto(0.05, 4, pull=0.5), 3)
    own = expected.client_states.companion.state.model
    assert distance(found.client_states.companion.state, own) < 1e-12


def test_the_loss_keeps_features_near_those_of_the_received_model():
    exec(LOSS, written := {"__name__": __name__})
    moved, start = [], parameters_to_vector(small_model().parameters())
    for loss in (None, written["steady"]):
        strategy = strategies.fedavg(period=10)
        result = fedlocal.simulate(small_model(), ragged_clients(), strategy, 1, 4, loss=loss)
        moved.append(float((result.params - start.detach()).norm()))
    assert 0 < moved[1] < moved[0]


def test_it_refuses_what_it_breaks(added):
    from dataclasses import replace

    from strategies import vrl_sgd

    strategy = sys.modules["strategies.cyclic_median"].cyclic_median()
    with pytest.raises(ValueError, match=r"mixing=Median\(.*breaks that"):
        replace(vrl_sgd(), mixing=strategy.mixing)
