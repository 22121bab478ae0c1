"""The ServerApp, which runs a job whose clients are on Flower's nodes."""

import logging
import shlex
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from time import strftime

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from fedlocal.cli.kept_settings import former_version, keep_settings
from fedlocal.cli.legacy_recipes import with_legacy_recipes
from fedlocal.cli.run import run_job
from fedlocal.config.build import build
from fedlocal.config.compose import about, compose
from fedlocal.flower.node_counts import build_with_counts
from fedlocal.flower.remote_population import population
from fedlocal.flower.runtime import FlowerEngine
from fedlocal.flower.transport import Meeting, NodesMissing
from fedlocal.rounds.evaluations.evaluated_model import has_own_models
from fedlocal.tracking.stdout import Echo
from fedlocal.utils.escaping import visible

log = logging.getLogger(__name__)

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run every line of overrides, one after the other, each in its own folder."""
    _show_warnings()
    logging.getLogger("flwr").addFilter(_in_one_line)
    lines = str(context.run_config.get("overrides", "")).splitlines() or [""]
    folder = _folder(str(context.run_config.get("folder", "")))
    sweep = str(context.run_config.get("sweep", "")) or None
    print(visible(f"run folder: {folder}"), flush=True)
    if len(lines) > 1:
        # Marks the folder of an earlier version as a sweep, whose new lines read their data alike.
        former_version(folder)
    met: dict[str, Meeting] = {}
    for index, line in enumerate(lines):
        place = folder if len(lines) == 1 else folder / str(index)
        place.mkdir(parents=True, exist_ok=True)
        with suppress(ValueError):  # composing the line reports unbalanced quotes
            if (given := with_legacy_recipes(shlex.split(line), folder)) != shlex.split(line):
                line = shlex.join(given)
        _run(grid, line, place, sweep, met)


def _run(grid: Grid, line: str, folder: Path, sweep: str | None, met: dict[str, Meeting]) -> None:
    """Compose and build a run, find its nodes, run it and write its folder.

    `met` has the nodes of earlier runs by their `device` setting, and receives those of this run.
    """
    composed = compose(line)
    # Nodes have no folder of the run, so their line gives the settings that it keeps.
    kept = keep_settings(composed.cfg, composed.overrides, folder)
    line = " ".join([line, *(shlex.quote(f"++{one}") for one in kept)])
    job = build(composed.cfg)
    engine = job.engine if isinstance(job.engine, FlowerEngine) else FlowerEngine()
    if job.simulation.account is not None and job.simulation.clients.here is not None:
        log.warning(
            "the differential privacy noise is drawn from seed=%d, and epsilon does not hold"
            " against anybody who knows or guesses it, as the server and all nodes do; give each"
            " run a secret random seed of 18 digits (docs/privacy.md)",
            job.simulation.seed,
        )
    device, waits = composed.cfg.device, (engine.patience_seconds, engine.timeout_seconds)
    nodes = population(job.simulation, line, grid, *waits, met.get(device))
    met[device] = Meeting(nodes.start.machines, nodes.node_devices)
    job = build_with_counts(job, composed.cfg, nodes.start.machines)
    simulation = replace(job.simulation, population=nodes)
    if simulation.keep_best is not None and has_own_models(simulation):
        log.warning("the best round is not kept: the clients' models are on their nodes")
        simulation = replace(simulation, keep_best=None)
    job = replace(
        job,
        simulation=simulation,
        # The SuperLink stores and sends what is printed here.
        overview=job.overview if simulation.account is None else None,
        trackers=[*job.trackers, Echo(simulation.rounds, simulation.evaluate)],
        # Nodes keep two rounds only, so the server must keep every one.
        checkpoint=replace(job.checkpoint, every=1),
    )
    run_job(job, folder, about(composed), sweep)


def _show_warnings() -> None:
    """Print warnings with a level, as Flower does, in a process without handlers."""
    ours = logging.getLogger("fedlocal")
    if not ours.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("%(levelname)s :   %(message)s"))
        ours.addHandler(handler)


def _in_one_line(record: logging.LogRecord) -> bool:
    """Log a one-line reason instead of Flower's traceback if the nodes of a run are missing."""
    if record.exc_info and isinstance(error := record.exc_info[1], NodesMissing):
        record.msg, record.args, record.exc_info = str(error), (), None
    return True


def _folder(given: str) -> Path:
    return Path(given or strftime("outputs/%Y-%m-%d/%H-%M-%S")).absolute()
