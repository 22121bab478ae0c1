"""Peak memory of a LoRA run from the command line, in copies of its base model (Linux, CPU).

    uv run python benchmarks/frozen_memory.py [CASE ...] [--against OTHER_CHECKOUT]

Each case is a Llama with random weights that is saved in bfloat16 and loaded by model=causal_lm.
A run is measured from the start of its process until it has written its files. The peak is the
kernel's maximum of resident memory, which includes the pages of the mapped model file and of the
libraries. The copies leave out the peak of the same run with a tiny model, and nothing else.

`--against` adds the default run of another checkout, except for the case `1b`. That case takes 3 GB
of memory and of temporary disk space, and some minutes.
"""

import argparse
import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np

from benchmarks.timing import about, heading, line

RUN = (
    "dataset=tokens dataset.path=train.bin dataset.token_dtype=uint32 model=causal_lm"
    " model.name=base device=cpu strategy=fedavg K=2 H=1 rounds=2 lr=0.01 checkpoint.every=1"
    " checkpoint.best=test_loss evaluate.train_examples=2 dataset.test_windows=2"
)
STORED, RECOMPUTED = "model.frozen_dtype=bfloat16", "model.gradient_checkpointing=true"


class Case(NamedTuple):
    """The sizes of a model and of a batch, and the settings that are compared."""

    width: int
    layers: int
    vocabulary: int
    context: int = 8
    batch_size: int = 2
    settings: tuple[str, ...] = ("", STORED)


TINY = Case(64, 1, 256)
CASES = {
    "small": Case(1024, 8, 32_000),
    # The shape of Llama 3.2 1B.
    "1b": Case(2048, 16, 128_256, settings=(STORED,)),
    "activations": Case(256, 12, 256, context=128, batch_size=16, settings=("", RECOMPUTED)),
}


def write_case(case: Case, folder: Path) -> int:
    """Write the model and the tokens; return the number of parameters."""
    import torch
    from transformers import AutoModelForCausalLM, LlamaConfig
    from transformers.utils.logging import disable_progress_bar

    sizes: dict[str, Any] = {
        "hidden_size": case.width,
        "intermediate_size": 4 * case.width,
        "num_hidden_layers": case.layers,
        "num_attention_heads": case.width // 64,
        "num_key_value_heads": max(1, case.width // 256),
        "vocab_size": case.vocabulary,
        "tie_word_embeddings": True,
    }
    disable_progress_bar()
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(LlamaConfig(**sizes), dtype=torch.bfloat16)
    model.save_pretrained(folder / "base")
    tokens = np.random.default_rng(0).integers(0, case.vocabulary, 64 * case.context, dtype="<u4")
    tokens.tofile(folder / "train.bin")
    tokens.tofile(folder / "val.bin")
    return model.num_parameters()


def measure(case: Case, folder: Path, setting: str, checkout: Path) -> tuple[int, float]:
    """Return the peak bytes and the CPU seconds of a run."""
    sizes = f"dataset.context={case.context} batch_size={case.batch_size}"
    with TemporaryDirectory(dir=folder) as run:
        settings = f"{RUN} {sizes} {setting} hydra.run.dir={run}".split()
        environment = os.environ | {"PYTHONPATH": str(checkout), "XDG_CACHE_HOME": str(folder)}
        command = [sys.executable, "-m", "fedlocal", *settings]
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode or not Path(run, "adapter/adapter_model.safetensors").exists():
            sys.exit(f"the run failed: {' '.join(settings)}")
    return 1024 * usage.ru_maxrss, usage.ru_utime + usage.ru_stime


def measure_case(
    case: Case, runs: list[tuple[str, Path]]
) -> tuple[int, int, list[tuple[int, float]]]:
    """Return the parameters, the bytes of their files, and the outcome of each run."""
    with TemporaryDirectory() as name:
        # In another process, because a child's peak begins at that of its parent.
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            count = pool.submit(write_case, case, Path(name)).result()
        stored = sum(path.stat().st_size for path in Path(name).glob("base/*.safetensors"))
        return count, stored, [measure(case, Path(name), *run) for run in runs]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", help=f"of {', '.join(CASES)}; by default all")
    parser.add_argument("--against", type=Path, help="another checkout of fedlocal")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"no such case: {', '.join(sorted(unknown))}")
    here = Path(__file__).resolve().parents[1]
    print(about("cpu"))
    _, _, [(floor, _)] = measure_case(TINY, [("", here)])
    print(f"Work: {RUN}\nThe run with a tiny model peaks at {floor / 1e9:.2f} GB.\n")
    print(heading(("case", "parameters", "files, GB", "run", "peak, GB", "copies", "CPU seconds")))
    for name in options.cases or CASES:
        runs = [(setting, here) for setting in CASES[name].settings]
        if options.against and name != "1b":
            runs.insert(0, ("", options.against.resolve()))
        count, stored, outcomes = measure_case(CASES[name], runs)
        for (setting, checkout), (peak, seconds) in zip(runs, outcomes, strict=True):
            run = (setting or "default") if checkout == here else "other checkout"
            cells = (
                f"{stored / 1e9:.2f}",
                run,
                f"{peak / 1e9:.2f}",
                f"{(peak - floor) / stored:.2f}",
            )
            print(line([name, f"{count / 1e6:,.0f} M", *cells, f"{seconds:.0f}"]), flush=True)


if __name__ == "__main__":
    main()
