"""Encodings, headers and nesting of the YAML files and overrides that users write."""

import sys
from pathlib import Path

import pytest

from fedlocal.settings.compose import compose
from fedlocal.settings.overrides import MAX_DEPTH
from fedlocal.utils.files.reading import read_json

TEXT = "# @package _global_\ndefaults:\n  - override /strategy: fedprox\nname: Zürich\n"


@pytest.fixture(autouse=True)
def recursion_limit():
    limit = sys.getrecursionlimit()
    yield
    sys.setrecursionlimit(limit)


def experiment(here: Path, content: bytes) -> list[str]:
    (here / "mine/experiment").mkdir(parents=True)
    (here / "mine/experiment/e.yaml").write_bytes(content)
    return [f"hydra.searchpath=[file://{here}/mine]", "experiment=e"]


def nested(depth: int) -> str:
    return "[" * depth + "]" * depth


@pytest.mark.extended
@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode("utf-8-sig"),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
        f"\ufeff{TEXT}".encode("utf-16-be"),
        f"---\n{TEXT}".encode(),
        f"%YAML 1.1\n--- {TEXT}...\n".encode(),
        f"# {'A long comment. ' * 50}\n{TEXT}".encode(),
    ],
    ids=["mark", "utf-16", "big-endian", "marker", "directive", "comment"],
)
def test_an_experiment_is_read(here, content):
    composed = compose(" ".join(experiment(here, content)))
    assert (composed.cfg.name, composed.choices["strategy"]) == ("Zürich", "fedprox")


def test_an_experiment_in_a_package_is_read(here, monkeypatch):
    experiment(here, TEXT.encode("utf-16"))
    (here / "mine/__init__.py").touch()
    (here / "mine").rename(here / "wide_options")
    monkeypatch.syspath_prepend(here)
    assert compose("hydra.searchpath=[pkg://wide_options] experiment=e").cfg.name == "Zürich"


ALIASES = "a0: &a0 [1]\n" + "".join(
    f"a{n + 1}: &a{n + 1} [{', '.join([f'*a{n}'] * 10)}]\n" for n in range(9)
)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (TEXT.encode("cp1252"), "save the file as UTF-8"),
        (f"name: {nested(MAX_DEPTH)}".encode(), "nested more than 100 levels"),
        (f"name: {nested(100_000)}".encode(), "nested more than 100 levels"),
        (b"name: &a [*a]", "nested more than 100 levels"),
        (ALIASES.encode(), "aliases expand to more than 10,000,000 values"),
        (b"name: [", "line 1"),
    ],
    ids=["cp1252", "limit", "deep", "cycle", "aliases", "syntax"],
)
def test_a_refusal_names_the_file(here, cli, content, reason):
    line = cli(*experiment(here, content)).refused
    assert "e.yaml" in line and reason in line


def test_a_deep_override_is_refused_and_brackets_in_quotes_do_not_count(cli):
    line = cli(f"+x={nested(MAX_DEPTH + 1)}").refused
    assert "the value of +x is nested more than 100 levels" in line
    assert compose(f"\"name='{nested(500)}'\"").cfg.name == nested(500)


@pytest.mark.extended
def test_a_run_at_the_limit_completes(here, cli):
    text = f"# @package _global_\nx: {nested(MAX_DEPTH - 1)}\nname: ${{oc.select:x.1,deep}}"
    done = cli(*experiment(here, text.encode()), "dataset=quadratic", "rounds=1")
    assert done.code == 0, done.err


def test_deep_json_is_refused(here):
    (here / "a.json").write_text(nested(100_000))
    with pytest.raises(ValueError, match=r"a\.json as JSON \(it is nested too deeply"):
        read_json(here / "a.json")


def test_a_former_package_name_below_a_comment_has_no_effect(here):
    (here / "mine/model").mkdir(parents=True)
    option = (
        "# Copyright\n# @package _group_\n_target_: fedlocal.models.logistic\n_partial_: true\n"
    )
    (here / "mine/model/own_one.yaml").write_text(option)
    cfg = compose(f"hydra.searchpath=[file://{here}/mine] model=own_one").cfg
    assert cfg.model._target_ == "fedlocal.models.logistic"
