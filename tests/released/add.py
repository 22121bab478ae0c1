"""Add a released state: `uv run python tests/released/add.py COMMIT`.

Writes what the commit offers and stores, and the output of the programs in
`tests/released/COMMIT/programs/`, all by its own code. First move the programs of the previous
release there, delete its `surface.json` and `outputs.json`, and add programs for new features.
The runs, the sweeps and the states of `synchronize` go into `tests/released/COMMIT/stored.tar.xz`.
"""

import json
import os
import subprocess
import sys
import tempfile
import tomllib
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

from tests.support.released import replace_stored

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def main(commit: str) -> None:
    """Write the folder of a commit."""
    git = ("git", "-C", str(ROOT))
    name = subprocess.check_output([*git, "rev-parse", "--short=7", commit], text=True).strip()
    target = HERE / name
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output([*git, "archive", "--format=zip", commit])
        ZipFile(BytesIO(archive)).extractall(folder)
        write_metadata(Path(folder))
        target.mkdir(exist_ok=True)
        (target / "surface.json").write_text(run_with(folder, HERE / "surface.py", folder))
        programs = sorted((target / "programs").glob("*.py"))
        outputs = {each.stem: run_with(folder, each).splitlines() for each in programs}
        (target / "outputs.json").write_text(json.dumps(outputs, indent=1) + "\n")
        with replace_stored(f"{name}/folders") as runs:
            run_with(folder, HERE / "stored.py", runs, folder)
        with replace_stored(f"{name}/studies") as studies:
            run_with(folder, HERE / "stored_studies.py", studies, folder)
        with replace_stored(f"{name}/synchronized_buckets") as states:
            run_with(folder, HERE / "stored_synchronized_buckets.py", states)
    print(f"{target.relative_to(ROOT)} is complete; commit it")


def write_metadata(tree: Path) -> None:
    """Let programs find the version and the commands of a tree, not those of the installed one."""
    project = tomllib.loads((tree / "pyproject.toml").read_text())["project"]
    about = tree / f"fedlocal-{project['version']}.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(f"Name: fedlocal\nVersion: {project['version']}\n")
    scripts = "".join(f"{name} = {entry}\n" for name, entry in project["scripts"].items())
    (about / "entry_points.txt").write_text(f"[console_scripts]\n{scripts}")


def run_with(tree: str, *command: str | Path) -> str:
    """Return the output of a program that imports the packages of a tree."""
    environment = os.environ | {"PYTHONPATH": tree, "PYTHONWARNINGS": "ignore"}
    line = [sys.executable, *map(str, command)]
    # A fork server imports from its working directory first.
    return subprocess.check_output(line, cwd=tree, env=environment, text=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
