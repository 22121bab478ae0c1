"""An experiment file does what it says, or a message has the lines to write instead."""

import json
import re
from pathlib import Path
from tempfile import mkdtemp

import pytest

from fedlocal.jobs import stored_settings
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import read_top_level_names
from tests.support.run_folders import find_warnings

pytestmark = pytest.mark.extended

HEADER = "# @package _global_\n"
SHORT = "model=logistic K=2 H=1 rounds=2"


@pytest.fixture
def write(here):
    """Write an experiment file, and return its overrides; the tests cache files by their path."""

    def write_file(text):
        folder = Path(mkdtemp(dir=here), "experiment")
        folder.mkdir()
        (folder / "mine.yaml").write_text(text)
        return f"experiment=mine hydra.searchpath=[file://{folder.parent}]"

    return write_file


def test_no_group_takes_the_name_of_an_option(write):
    groups = {*read_top_level_names()[1]} - {"experiment"}
    for group in sorted(groups):
        given = write(f"{HEADER}{group}: name\n")
        with pytest.raises(ConfigError, match=f'"defaults:" and "  - override /{group}: name"'):
            compose(given)


@pytest.mark.parametrize(
    ("line", "group", "option"),
    [
        ("strategy: fedavg", "strategy", "fedavg"),
        ("privacy: client", "privacy", "client"),
        ("guard: off", "guard", "off"),
        ("metrics: [top_k]", "metrics", "top_k"),
    ],
)
def test_the_advised_lines_choose_the_option(write, line, group, option):
    given = write(f"{HEADER}{line}\n")
    with pytest.raises(ConfigError) as error:
        compose(given)
    given = write(HEADER + "\n".join(re.findall('"(.*?)"', str(error.value))[1:]))
    composed = compose(given)
    assert composed.choices.get(group) == option or option in composed.cfg[group]


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("K: 2", '"# @package _global_"'),
        ("defaults:\n  - override /strategy: fedavg", '"# @package _global_"'),
        (f"{HEADER}partition:\n  # alpha: 1", '"partition:" in a file has no keys'),
        (f"{HEADER}defaults:\n  - strategy: fedavg", '"  - override /GROUP: OPTION"'),
        (f"{HEADER}defaults:\n  strategy: fedavg", '"  - override /GROUP: OPTION"'),
        (f"{HEADER}defaults:\n  - override /guard: off", 'in quotes: "off"'),
        (f"{HEADER}strategy: [fedavg, vrl_sgd]", '"params:"'),
        (f"{HEADER}partition.alpha: 100", 'the lines "partition:", "  alpha: 100"'),
        (f"{HEADER}evaluate.every: 3", 'the lines "evaluate:", "  every: 3"'),
    ],
)
def test_a_mistake_is_refused_in_one_line(cli, write, text, advice):
    given = write(f"{text}\n")
    outcome = cli(*given.split())
    (message,) = outcome.err.splitlines()
    assert outcome.code == 2 and advice in message


def test_a_file_that_is_not_found_gets_the_search_path(cli, here):
    (here / "experiment").mkdir()
    (here / "experiment/study.yaml").write_text(HEADER)
    assert "add 'hydra.searchpath=[file://.]'" in cli("experiment=study").refused
    assert "give experiment=NAME 'hydra.searchpath=" in cli("study.yaml").refused


def test_what_gave_right_results_runs_with_a_warning(cli, here, write):
    given = write(
        f"{HEADER}partition.alpha: 100\ngoal.stop: true\nhydra.verbose: true\nrate:\nv1.2: a\n"
    )
    assert cli(*f"{given} {SHORT} partition.alpha=1 hydra.run.dir=run".split()).code == 0
    assert sum("has no effect; write the lines" in one for one in find_warnings(here)) == 3


def test_a_run_that_began_with_a_dotted_key_resumes_unchanged(cli, here, write, monkeypatch):
    given = write(f"{HEADER}partition.alpha: 100\n")
    with monkeypatch.context() as patch:
        patch.setattr(stored_settings, "check_dotted_keys", lambda *_: None)
        assert cli(*f"{given} {SHORT} hydra.run.dir=run".split()).code == 0
    outcome = cli("resume=run", "rounds=3")
    assert outcome.code == 0 and '"partition.alpha: 100" in a file has no effect' in outcome.out
    cli(*f"{SHORT} rounds=3 hydra.run.dir=plain".split())
    resumed, plain = (json.loads((here / x / "summary.json").read_text()) for x in ("run", "plain"))
    assert resumed["params_sha256"] == plain["params_sha256"]
