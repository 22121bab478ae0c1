"""Python blocks of the README and of docs/ run as they stand, each in a process of its own."""

import gc
import subprocess
import sys

import pytest

from tests.support.code_blocks import BLOCK
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

BLOCKS = {
    f"{path.relative_to(ROOT).as_posix()}-{number}": block
    for path in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
    for number, block in enumerate(BLOCK.findall(path.read_text()))
}
# This block is a test of the block before it; test_extending.py runs it.
CONTRIBUTED_TEST = "docs/contributing/add-a-method.md-1"


@pytest.fixture
def run_block(run_as_user, tmp_path):
    def run(block, code=0):
        (tmp_path / "block.py").write_text(block, encoding="utf-8")
        return run_as_user("python block.py", code)

    return run


@pytest.mark.parametrize("name", [name for name in BLOCKS if name != CONTRIBUTED_TEST])
def test_block(name, run_block):
    output = run_block(f"import warnings; warnings.simplefilter('error')\n{BLOCKS[name]}")
    assert output.stdout or "\nprint(" not in BLOCKS[name]
    assert "nan" not in output.stdout.split()
    if name.startswith("README.md"):
        assert all(line.startswith("scoring: ") for line in output.stderr.splitlines())


def test_functions_that_no_block_calls_have_their_imports(tmp_path):
    for name, block in BLOCKS.items():
        (tmp_path / f"{name.replace('/', '-')}.py").write_text(block, encoding="utf-8")
    command = [sys.executable, "-m", "ruff", "check", "--isolated", "--select=F821", "."]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert CONTRIBUTED_TEST in BLOCKS and done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    ("missing", "block", "error"),
    [
        ("import torch", "torch.ones(1)", "NameError"),
        (
            "import fedlocal.utils.checks",
            "import fedlocal; fedlocal.utils.checks",
            "AttributeError",
        ),
    ],
)
def test_a_missing_import_fails_even_after_a_block_that_has_it(missing, block, error, run_block):
    exec(f"{missing}\n{block}", {})
    run_block(f"{missing}\n{block}")
    assert error in run_block(block, code=1).stderr


def test_a_block_has_neither_the_imports_nor_the_startup_file_of_the_tests(run_block):
    modules = run_block("import sys; print(*sys.modules)").stdout.split()
    # NumPy 2.6 imports pytest by itself.
    ours = {"fedlocal", "strategies", "partitions", "tests", "hypothesis", "hydra", "omegaconf"}
    assert "sys" in modules and not ours & {*modules}
    assert run_block("import gc; print(gc.get_threshold())").stdout != f"{gc.get_threshold()}\n"
