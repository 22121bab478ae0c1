"""Each file in examples/ runs by the commands at its top, and the manual includes it."""

import re
import shutil
import sys
import tomllib

import pandas as pd
import pytest

from tests.support.choices import sample
from tests.support.paths import ROOT
from tests.support.run_folders import find_warnings

FOLDER = ROOT / "examples"
NAMES = sorted(
    path.relative_to(FOLDER).as_posix()
    for path in FOLDER.rglob("*")
    if path.suffix in (".py", ".yaml") and path.name != "toy_data.py"
)


def read_commands(name):
    lines = re.findall(r"(?m)^#   (.*\n)", (FOLDER / name).read_text())
    return "".join(lines).replace("\\\n", "").splitlines()


def read_last_rows(folder):
    """Return the last metrics of each run, in the order of the sweep's jobs."""
    paths = sorted(folder.rglob("metrics.csv"), key=lambda path: path.parent.name.zfill(3))
    return pd.DataFrame([pd.read_csv(path).iloc[-1] for path in paths]).reset_index(drop=True)


def check_accuracy(runs, output, least=0.7):
    assert (runs.test_accuracy > least).all()
    assert f"{runs.test_accuracy.iloc[-1]:.4f}" in output


def check_fedavg(runs, output, uploads=1):
    check_accuracy(runs, output)
    assert runs.train_loss[1] == pytest.approx(runs.train_loss[0], rel=1e-3)
    # A message has one header, whatever its size.
    assert round(runs.uplink_bytes[1] / runs.uplink_bytes[0], 2) == uploads


def check_fd(runs, output):
    assert runs.client_accuracy_mean[1] > 0.8 and "mean client acc" in output
    assert runs.uplink_bytes[1] < runs.uplink_bytes[0] / 100


def check_feddf(runs, output):
    check_accuracy(runs, output)
    assert runs.distill_loss[1] > 0


def check_fedgkd(runs, output):
    check_accuracy(runs, output)
    assert runs.downlink_bytes[1] > 1.8 * runs.downlink_bytes[0]


def check_two_inputs(runs, output):
    assert float(re.search(r"test accuracy: (\S+)", output)[1]) > 0.75


def check_gpt(runs, output):
    # The frequencies of single bytes give about 3.1.
    assert float(re.search(r"validation loss: (\S+)", output)[1]) < 2.5


def check_client_drift(runs, output):
    check_accuracy(runs, output, 0.8)
    # The axes are K, H, alpha and the strategy.
    losses = runs.train_loss.to_numpy().reshape(2, 2, 2, 2)
    drift = losses[..., 0] - losses[..., 1]
    assert (drift[:, 1, 0] > drift[:, 0, 0]).all()
    assert drift[..., 0].min() > 0.03 > abs(drift[..., 1]).max()


def check_lora(runs, output):
    assert runs.test_accuracy[0] > 0.9
    assert "Norway. Oslo\n" in output and "Peru. Lima\n" in output


def check_own_method(runs, output):
    fedavg, own = runs.train_loss.to_numpy().reshape(3, 2).T
    assert (own < fedavg).all() and (runs.test_accuracy > 0.75).all()
    assert re.search(r"Extrapolate +0\.\d+ ±", output) and "changed: dataset=digits" in output


CHECKS = {
    "experiment/client_drift.yaml": check_client_drift,
    "fd.py": check_fd,
    "fedavg_method.py": check_fedavg,
    "feddf.py": check_feddf,
    "fedgkd.py": check_fedgkd,
    "gpt_ddp.py": check_gpt,
    "lora.py": check_lora,
    "own_method.py": check_own_method,
    "scaffold_method.py": lambda runs, output: check_fedavg(runs, output, uploads=2),
    "text_classifier.py": lambda runs, output: check_accuracy(runs, output, 0.9),
    "two_inputs.py": check_two_inputs,
}
# The toy model has no template, and the recipe runs on other data with another model.
INTENDED_WARNINGS = {
    "lora.py": ("data/toy/chats/model has no chat template",),
    "own_method.py": ("dataset=digits runs without", "model=mlp runs without"),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", sample(NAMES, 5))
def test_an_example_learns(name, run_as_user, tmp_path):
    shutil.copytree(FOLDER, tmp_path / "examples")
    commands = [run_as_user(line) for line in read_commands(name)]
    output = "".join(command.stdout for command in commands)
    if name == "two_inputs.py":
        # This script has no run folder.
        assert re.fullmatch(
            r"(scoring: .*\n|fedlocal: all \d+ rounds take .*\n)*", commands[0].stderr
        )
    CHECKS.get(name, check_accuracy)(read_last_rows(tmp_path), output)
    intended = INTENDED_WARNINGS.get(name, ())
    assert [text for text in find_warnings(tmp_path) if not text.startswith(intended)] == []
    written = {f"/{path.name}/" for path in tmp_path.iterdir()} - {"/examples/"}
    assert written <= {*(ROOT / ".gitignore").read_text().splitlines()}


@pytest.mark.slow
@pytest.mark.parametrize("fork_server", ["mock_driver"], indirect=True)
@pytest.mark.parametrize("name", NAMES)
def test_an_example_learns_on_cuda(name, run_as_user, tmp_path):
    def run_on_cuda(line):
        # The driver's environment makes the GPU visible, so `device=auto` must choose it.
        command = run_as_user(line)
        assert not line.startswith("fedlocal ") or "cuda:0 (Host GPU)" in command.stdout
        return command

    test_an_example_learns(name, run_on_cuda, tmp_path)


@pytest.mark.parametrize("name", NAMES)
def test_an_example_is_short_listed_and_included(name):
    lines = (FOLDER / name).read_text().splitlines()
    assert read_commands(name) and sum(not line.startswith("#") for line in lines) <= 60
    assert f"]({name})" in (FOLDER / "README.md").read_text()
    pages = (path.read_text() for path in ROOT.glob("docs/*/*.md"))
    (page,) = (page for page in pages if f'--8<-- "examples/{name}"' in page)
    assert f"](../../examples/{name})" in page


def list_modules(requirements):
    return {re.split(r"[^\w-]", one)[0].replace("-", "_") for one in requirements}


@pytest.mark.parametrize("name", [*NAMES, "toy_data.py"])
def test_an_example_names_its_extras(name):
    """A line `# Needs ...` names the extra of each import, or the package if no extra has it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = {key: list_modules(one) for key, one in project["optional-dependencies"].items()}
    text = (FOLDER / name).read_text()
    (line,) = re.findall(r"(?m)^# Needs (.*)", text)
    named = {*re.findall(r"[\w-]+", line)}
    installed = list_modules(project["dependencies"]) | sys.stdlib_module_names
    installed |= {"PIL", "sklearn", "examples", "fedlocal", "partitions", "strategies"}
    for module in {*re.findall(r"(?m)^ *(?:from|import) (\w+)", text)} - installed:
        homes = {extra for extra, modules in extras.items() if module in modules}
        assert named & (homes or {module}), f"{name} imports {module}"


def test_every_check_has_its_example():
    assert CHECKS.keys() <= {*NAMES}
