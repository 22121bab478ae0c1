"""The CPU time of a round that each optional pass over a traced graph saves.

    uv run python benchmarks/passes.py [PASS ...] [--runs 3]

Each pass runs on the case that it was written for. A process with the pass and one without it take
turns, as in `big_models.py`. A pass that saves less than 5 % is not worth its code.
"""

import argparse
from functools import partial
from importlib import import_module
from statistics import median
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.big_models import CASES, Case, figures, line, measure, ours

SMALL = Case("mlp_small", (64,), 8, 50, 16, 100)
GROUPED = Case("lenet5", (1, 28, 28), 8, 10, 16, 20)
LARGE = Case("mlp_8m", (784,), 2, 10, 10, 12, "diloco", 1e-3)
# For each pass: the module that calls it, its case, and settings of the runtime.
PASSES: dict[str, tuple[str, Case, dict[str, Any]]] = {
    "simplify_graph": ("trace", SMALL, {}),
    "fold_constants": ("backends", SMALL, {}),
    "substitute_fast_functions": ("backends", SMALL, {}),
    "hoist_ops_before_concats": ("backends", SMALL._replace(clients=64), {"program": "compiled"}),
    "optimize_cpu_layouts": ("backends", GROUPED, {}),
    "merge_client_poolings": ("layouts", GROUPED, {}),
    "_functionalize_in_place_ops": ("graph_passes", CASES["resnet18_bn"]._replace(rounds=6), {}),
    "use_matmul_convolutions": ("backends", CASES["resnet18_bn"]._replace(rounds=6), {}),
    "use_winograd_convolutions": ("backends", CASES["resnet18_gn"]._replace(rounds=6), {}),
    "use_blockwise_updates": ("backends", LARGE, {}),
    "enable_in_place_updates": ("backends", LARGE, {}),
    "reuse_temporaries": ("backends", CASES["scaffold_100"]._replace(rounds=12), {}),
}


def run_without(name: str, *arguments: Any) -> None:
    """Run `ours` with a pass that changes nothing."""
    module, _, options = PASSES[name]
    with patch.object(import_module(f"fedlocal.runtime.tracing.{module}"), name, lambda *_: None):
        ours(*arguments, **options)


def measure_saving(name: str) -> float:
    """Return the share of a round's time that a pass saves, in percent."""
    _, case, options = PASSES[name]
    programs = {"with": partial(ours, **options), "without": partial(run_without, name)}
    rounds = measure(case, {key: (program, None) for key, program in programs.items()})
    return 100 * (1 - figures(case, rounds["with"], rounds["without"]).ratio)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("passes", nargs="*", help=f"of {', '.join(PASSES)}; by default all")
    parser.add_argument("--runs", type=int, default=1, help="of each pass")
    options = parser.parse_args()
    if unknown := set(options.passes) - set(PASSES):
        parser.error(f"no such pass: {', '.join(sorted(unknown))}")
    torch.set_num_threads(1)
    line("pass", "model, method", "clients, H, batch", "time saved, % (range)")
    print("|---|---|---|---:|")
    for name in options.passes or PASSES:
        case, saved = PASSES[name][1], [measure_saving(name) for _ in range(options.runs)]
        sizes = f"{case.clients}, {case.steps}, {case.batch}"
        saving = f"{median(saved):.1f} ({min(saved):.1f} to {max(saved):.1f})"
        line(f"`{name}`", f"`{case.model}`, `{case.method}`", sizes, saving)


if __name__ == "__main__":
    main()
