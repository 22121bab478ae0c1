"""Run Flower's quickstart-pytorch with methods of fedlocal, and compare three ways to run it.

    python benchmarks/flower_quickstart.py flower/examples

applies the changes shown in flower_quickstart.md to Flower's example and runs it in one
process, on Flower's simulation engine and among three SuperNodes with TLS. It prints the table of
that page. See flower_examples.py for the packages, the data and the random draws.
"""

import argparse
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from flower_examples import ENGINE, IN_PROCESS, Example, compare, prepare, run
from flower_stand_ins import environment, write_all

from fedlocal.flower.host.isolation import build_isolated_env

NAME = "quickstart-pytorch"
PAGE = Path(__file__).with_suffix(".md")
METHODS = ["vrl_sgd", "scaffold", "double_compression", "slowmo"]
NODES = 3
DEPLOYED = """\
import sys
from pathlib import Path
from tests.support.deploy.loopback import LocalDeployment
with LocalDeployment(Path("deployment"), int(sys.argv[4])) as deployment:
    for line in deployment.run(Path(sys.argv[2])):
        print(line, flush=True)
"""


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("examples", type=Path, help="folder examples/ of Flower's repository")
    parser.add_argument("--methods", nargs="+", default=METHODS, metavar="NAME")
    options = parser.parse_args()
    [changes] = re.findall(r"```diff\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    with TemporaryDirectory(prefix="quickstart") as base:
        home = Path(base)
        write_all(home)
        env = build_isolated_env(home) | environment(home)
        env |= {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
        print("| method | in process | engine | SuperNodes, TLS | engine | SuperNodes |")
        print("|---|---|---|---|---|---|", flush=True)
        for method in options.methods:
            folder = home / method
            shutil.copytree(options.examples / NAME, folder)
            subprocess.run(["git", "apply", "-"], cwd=folder, input=changes, text=True, check=True)
            prepare(folder, Example(settings={"method": method}))
            runs = [run(code, folder, NODES, env) for code in (IN_PROCESS, ENGINE, DEPLOYED)]
            cells = [f"{one.seconds:.0f} s" for one in runs]
            cells += [compare(runs[0], other) for other in runs[1:]]
            print(f"| `{method}` | {' | '.join(cells)} |", flush=True)
            for one in runs:
                if one.failed:
                    print(one.failed, file=sys.stderr)


if __name__ == "__main__":
    main()
