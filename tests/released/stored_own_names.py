"""Runs of 0.10 whose commands or files mean something else in later releases.

python -m tests.released.stored_own_names 8fb1f4b TREE

The command replaces `own_names/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import _finish, _python, end_of
from tests.released.stored_extended_recipes import COMMANDS
from tests.support.released import replace_stored

SMALL = "K=4 H=2 batch_size=4 dtype=float64 device=cpu hydra.searchpath=[file://mine]"
LOGISTIC = f"{SMALL} dataset=synthetic model=logistic"
RUNS = {
    "group": f"{LOGISTIC} +sampling=0.5 participation=${{sampling}}",
    "key": f"{LOGISTIC} +name=0.05 lr=${{name}}",
    "added_key": f"{LOGISTIC} +deterministic=0.05 lr=${{deterministic}}",
    "nested": f"{LOGISTIC} +inner.rate=0.05 lr=${{inner.rate}}",
    "own_group": f"{LOGISTIC} +attack=strong lr=${{attack.size}}",
    "in_file": f"{LOGISTIC} +sampling=0.5 experiment=sampled",
    "redundancy": f"{LOGISTIC} +redundancy=0.5 participation=${{redundancy}}",
    "redundancy_in_file": f"{LOGISTIC} experiment=halved",
    "namesake": f"{LOGISTIC} strategy=fedavg",
    "namesake_with_key": f"{LOGISTIC} uplink=topk",
    "scoring": f"{LOGISTIC} +scoring=0.05 lr=${{scoring}}",
    "own_target": f"{SMALL} dataset=synthetic model=cnn model._target_=study.build",
}
SWEEP = f"-m {LOGISTIC} +sampling=0.5,0.75 participation=${{sampling}}"
FILES = {
    "mine/attack/strong.yaml": "size: 0.05\n",
    "mine/experiment/sampled.yaml": "# @package _global_\nparticipation: ${sampling}\n",
    "mine/experiment/halved.yaml": (
        "# @package _global_\nredundancy: 0.5\nparticipation: ${redundancy}\n"
    ),
    # 0.10 read its own files of these names.
    "mine/uplink/topk.yaml": (
        "_target_: fedlocal.slots.compress.link\ndecay: 0.5\n"
        "compressor: {_target_: fedlocal.slots.compress.TopK}\n"
    ),
    "mine/strategy/fedavg.yaml": "_target_: strategies.fedprox\nlr: 1.0\nperiod: 7\nmu: 0.5\n",
    "study.py": """import torch

import fedlocal


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, row):
        x = (torch.arange(4, dtype=torch.float64) + 4 * row).square() % 37 / 16 - 1
        return x, (x[:1] > 0).double()


def build(input_shape, num_outputs, padding=3):
    layers = torch.nn.Linear(input_shape[0], padding), torch.nn.Linear(padding, num_outputs)
    return torch.nn.Sequential(*layers)


def simulate(rounds, folder, **options):
    model = torch.nn.Linear(4, 1).double()
    torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
    return fedlocal.simulate(
        model, [Rows(), Rows()], fedlocal.Method(lr=0.1, period=2), rounds, batch_size=4,
        stream=True, device="cpu", resume=folder, **options
    )
""",
}


def store(target: Path, tree: Path) -> None:
    """Write folders of one round with the code in `tree`, and the ends of runs of three."""
    commands = []
    for place, length in (("whole", ["rounds=3"]), (".", ["rounds=1", "checkpoint.keep=true"])):
        commands += [[*RUNS[x].split(), *length, f"hydra.run.dir={place}/{x}"] for x in RUNS]
        commands.append([*SWEEP.split(), *length, f"hydra.sweep.dir={place}/sweep"])
    with TemporaryDirectory() as place:
        here = Path(place)
        for name, text in FILES.items():
            (here / name).parent.mkdir(parents=True, exist_ok=True)
            (here / name).write_text(text)
        _finish(_python(tree, here, COMMANDS, json.dumps(commands)))
        ends = {x: end_of(here / "whole" / x) for x in (*RUNS, "sweep/0", "sweep/1")}
        calls = "study.simulate(1, 'streamed'); study.simulate(3, None).save('whole/streamed')"
        _finish(_python(tree, here, f"import study; {calls}"))
        ends["streamed"] = end_of(here / "whole/streamed")
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        # The second job of the sweep has not begun.
        for name in ("whole", "sweep/1"):
            shutil.rmtree(here / name)
        ignored = shutil.ignore_patterns("*.png", "__pycache__")
        shutil.copytree(here, target, ignore=ignored, dirs_exist_ok=True)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/own_names") as folder:
        store(folder, Path(sys.argv[2]))
