"""Tables separate unequal conditions, and name the differences between protocols."""

import pickle
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from omegaconf import OmegaConf

import fedlocal
import strategies
from fedlocal import read_runs
from fedlocal.builders.components import build_configured_strategy
from fedlocal.report import write
from fedlocal.report.command import main
from fedlocal.report.notes.training_setup import UNKNOWN, describe_training_setup
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import create_run
from fedlocal.report.tabular.results import build_paper_tables
from fedlocal.report.tabular.table import to_markdown
from fedlocal.runs.results.run_result import describe_optimization_settings
from tests.support.problems import ragged
from tests.support.report.folders import amended, method_folder
from tests.support.report.tables import read_bold, read_texts
from tests.support.strategies_in_conf import NAMES, with_strategy

ATTACK = {"config": {"attack": {"share": 0.2}}, "choices": {"attack": "sign_flip"}}


def write_sweep(folder, config=None, choices=None, typed=(), named=False):
    """Two methods, of which only FedAvg has these settings."""
    usual = {"participation": 1.0, "faults": {"probability": 0.0}, "dataset": {"root": "a"}}
    usual |= {"sampling": {"bound": None}}
    for seed in (0, 1):
        base = usual | {"partition": {"seed": seed}}
        own = OmegaConf.merge(base, {"strategy": {"_target_": "strategies.fedavg"}}, config or {})
        given = [f"seed={seed}", *["name=A"] * named]
        run = method_folder(folder, "fedavg", *given, config=own, accuracies=(0.5,))
        chosen = {"strategy": "fedavg", "partition": "dirichlet"} | (choices or {})
        amended(run, choices=chosen, overrides=["strategy=fedavg", *given, *typed])
        method_folder(
            folder, "fedprox", given[0], *["name=B"] * named, config=base, accuracies=(0.9,)
        )


def list_conditions(folder):
    found = build_report(read_runs([folder]), ReportOptions())
    return found.split_keys(found.displayed_groups).conditions


def build_tables(folder, *compared):
    return build_paper_tables(build_report(read_runs([folder]), ReportOptions(compared=compared)))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("key", "settings"),
    [
        ("attack", ATTACK),
        (
            "attack",
            ATTACK | {"typed": ["attack=sign_flip", "+per_strategy.fedavg.attack=sign_flip"]},
        ),
        ("attack", ATTACK | {"typed": ["attack=sign_flip"], "named": True}),
        ("privacy", {"choices": {"privacy": "client"}}),
        ("participation", {"config": {"participation": 0.5}}),
        ("sampling.bound", {"config": {"sampling": {"bound": 1}}}),
        ("faults.probability", {"config": {"faults": {"probability": 0.1}}}),
        ("partition.alpha", {"config": {"partition": {"alpha": 9}}}),
        ("partition.seed", {"config": {"partition": {"seed": 0}}}),
    ],
)
def test_a_condition_separates_rows_wherever_it_was_set(tmp_path, key, settings):
    write_sweep(tmp_path, **settings)
    paper = build_tables(tmp_path)
    assert list_conditions(tmp_path) == [key] and not read_bold(paper.results).any(axis=None)
    assert f"not compared where they differ in {key}: " in paper.results.notes[-1]
    with pytest.raises(ValueError, match=f"agree in {key}"):
        build_tables(tmp_path, "strategy")
    assert len(build_tables(tmp_path, "strategy", key).differences) == 1


def test_compared_names_show_the_conditions_that_they_select(tmp_path):
    write_sweep(tmp_path, **ATTACK, named=True)
    assert [*read_texts(build_tables(tmp_path, "name").comparison)["b"]] == [
        "A, attack = sign_flip"
    ]


def test_equal_conditions_in_another_spelling_are_compared(tmp_path):
    write_sweep(tmp_path, {"dataset": {"root": "b", "later": 1}}, {"privacy": "none"})
    paper = build_tables(tmp_path, "strategy")
    assert list_conditions(tmp_path) == [] and "differ in" not in to_markdown(paper.results)


def test_a_copy_of_the_data_is_equal_but_another_split_is_not(tmp_path):
    for method, fraction in (("a", 0.1), ("b", 0.2)):
        config = {"dataset": {"path": method, "test_fraction": fraction}}
        amended(method_folder(tmp_path, method, config=config), data_sha256="same")
    assert list_conditions(tmp_path) == ["dataset.test_fraction"]


@pytest.mark.extended
def test_every_form_of_table_has_the_note(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(write, "draw_training_curves", lambda groups, path, *_: path.touch())
    config = {"clip_norm": 2, "strategy": {"momentum": 0.9}, "rate": {"factor": 0.5}, "H": 3}
    write_sweep(tmp_path, config, {"rate": "exponential"})
    main([str(tmp_path), "--html", "--compare", "strategy", "--table", str(tmp_path / "t.tex")])
    note = (
        "The methods also differ in client optimizer: SGD with momentum 0.9 (FedAvg), SGD"
        " (FedProx); schedule: exponential factor=0.5 (FedAvg), constant (FedProx); clipping: 2"
        " (FedAvg), none (FedProx); H: 3 (FedAvg), 10 (FedProx); local steps: 3 (FedAvg), 10"
        " (FedProx)."
    )
    files = [*tmp_path.glob("*.md"), *tmp_path.glob("*.tex"), tmp_path / "report.html"]
    assert len(files) == 10 and note in capsys.readouterr().out
    assert [one.name for one in files if note not in one.read_text(encoding="utf-8")] == []


def test_the_note_names_the_keys_of_a_shared_option(tmp_path):
    for method, l2, downlink in (("fedavg", 1.0, "qsgd"), ("fedprox", 0.0, "topk")):
        config = {"model": {"l2": l2, "bias": True}, "downlink": {"error_feedback": l2 > 0}}
        choices = {"strategy": method, "model": "logistic", "downlink": downlink}
        amended(method_folder(tmp_path, method, config=config), choices=choices)
    assert build_tables(tmp_path).results.notes[-1] == (
        "The methods also differ in downlink: qsgd (FedAvg), topk (FedProx); model.l2 of logistic:"
        " 1 (FedAvg), 0 (FedProx)."
    )


def test_a_difference_with_a_column_needs_no_note(tmp_path):
    write_sweep(tmp_path, {"clip_norm": 2}, typed=["clip_norm=2"])
    table = build_tables(tmp_path).results
    assert "clip_norm" in read_texts(table) and "differ in" not in to_markdown(table)


class Own(fedlocal.Method):
    def train(self, *arguments):
        return super().train(*arguments)

    def aggregate(self, *arguments):
        return super().aggregate(*arguments)


@pytest.mark.extended
def test_results_from_python_state_only_what_is_known(tmp_path):
    equal = strategies.local_sgd(0.1, 2, momentum=0.5, weights="uniform")
    methods = {"a": equal, "b": fedlocal.Method(0.1, 2)}
    for name, method in (methods | {"c": Own(0.1, 2)}).items():
        given = ragged.small_model(), ragged.ragged_clients(), method, 1
        result = fedlocal.simulate(*given, progress=False)
        pickle.loads(pickle.dumps(result)).save(tmp_path / name, strategy=name)
    assert (
        "The methods also differ in client optimizer: SGD with momentum 0.5 (a), SGD (b), unknown"
        " (c); client weights: uniform (a), examples (b), unknown (c)."
    ) in build_tables(tmp_path).results.notes


@pytest.mark.extended
def test_an_unknown_protocol_is_no_certain_difference(tmp_path):
    for name, kind in {"a": fedlocal.Method, "b": Own}.items():
        given = ragged.small_model(), ragged.ragged_clients(), kind(0.1, 2), 1
        fedlocal.simulate(*given, progress=False).save(tmp_path / name, strategy=name)
    assert build_tables(tmp_path).results.notes[-1] == (
        "The methods may differ in client optimizer: SGD (a), unknown (b); client weights: examples"
        " (a), unknown (b)."
    )


def test_a_setting_that_an_own_train_had_to_use_is_known(tmp_path):
    given = ragged.small_model(), ragged.ragged_clients(), Own(0.1, 2), 1
    fedlocal.simulate(*given, clip_norm=2, progress=False).save(tmp_path)
    protocol = describe_training_setup(*read_runs([tmp_path]))
    assert (protocol["clipping"], protocol["client weights"]) == ("2", UNKNOWN)


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
def test_the_settings_of_an_earlier_run_give_the_stored_protocol(name):
    cfg = with_strategy(name, "H=4", "rounds=4")
    cfg.strategy.weight_decay = 0.01
    key = "local_momentum" if name == "bmuf" else "momentum"
    usual, cfg.strategy[key] = cfg.strategy[key], 0.5
    try:
        strategy = build_configured_strategy(cfg)
    except ValueError:
        # The method takes no momentum.
        cfg.strategy[key] = usual
        strategy = build_configured_strategy(cfg)
    objective = SimpleNamespace(clip_norm=None)
    sim = SimpleNamespace(strategy=strategy.fill_weights(), objective=objective)
    summary = {"config": {"strategy": OmegaConf.to_container(cfg.strategy, resolve=True)}}
    earlier, stored = (
        describe_training_setup(create_run(Path(), "", [], summary | more))
        for more in ({}, {"protocol": describe_optimization_settings(sim)})
    )
    known = {key: value for key, value in earlier.items() if value not in ("", UNKNOWN)}
    assert "client optimizer" in known and known == {key: stored[key] for key in known}


class Grouped(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        *body, bias = client.model.parameters()
        groups = [{"params": body, "lr": 0.1 * client.lr}, {"params": [bias], "weight_decay": 0.5}]
        optimizer = client.optimizer(groups)
        for x, y in client.batches():
            optimizer.zero_grad()
            client.loss(client.model(x), y).backward()
            optimizer.step()
        return client.model.state_dict()


@pytest.mark.extended
def test_the_note_names_parameter_groups(tmp_path):
    for name, kind in {"a": fedlocal.Method, "b": Own, "c": Grouped}.items():
        given = ragged.small_model(), ragged.ragged_clients(), kind(0.1, 2), 1
        fedlocal.simulate(*given, clip_norm=2, progress=False).save(tmp_path / name, strategy=name)
    assert (
        "The methods also differ in parameter groups: all alike (a, b), lr x 0.1 and"
        " weight_decay=0.5 (c)."
    ) in build_tables(tmp_path).results.notes


@pytest.mark.extended
@pytest.mark.parametrize(("other", "is_noted"), [(fedlocal.Method, False), (Grouped, True)])
def test_unknown_groups_are_named_only_beside_known_groups(tmp_path, other, is_noted):
    # The second call of "b" resumes after the last round, and so sees no step.
    for name, kind in [("a", other), ("b", Own), ("b", Own)]:
        given = ragged.small_model(), ragged.ragged_clients(), kind(0.1, 2), 1
        result = fedlocal.simulate(*given, clip_norm=2, progress=False, resume=tmp_path / name)
        result.save(tmp_path / "runs" / name, strategy=name)
    assert describe_training_setup(*read_runs([tmp_path / "runs/b"]))["parameter groups"] == UNKNOWN
    notes = str(build_tables(tmp_path / "runs").results.notes)
    assert ("parameter groups" in notes) == is_noted
    assert "also differ" not in notes


@pytest.mark.extended
def test_the_note_names_the_examples_per_step(cli):
    outcome = cli("-m", "strategy=local_sgd,ri_sgd", "partition=iid", "rounds=1", "H=1", "K=4")
    # With mu = 1 / K, a client holds two chunks and takes a batch of each.
    assert "differ in examples per step: 32 (Local SGD), 64 (RI-SGD)." in outcome.out


class Epoch(fedlocal.Method):
    def train(self, client, message):
        list(client.loader())
        return message


def test_the_note_names_the_steps_that_small_clients_omit(tmp_path):
    clients = [(torch.ones(size, 2), torch.arange(size) % 2) for size in (4, 8)]
    for name, kind in {"a": fedlocal.Method, "b": Epoch}.items():
        result = fedlocal.simulate(torch.nn.Linear(2, 2), clients, kind(0.1, 4), 1, batch_size=2)
        result.save(tmp_path / name, strategy=name)
    note = "The methods also differ in local steps of all clients: 8 (a), 6 (b)."
    assert note in build_tables(tmp_path).results.notes
