"""Write a run's files: the description of its data, and its result, curves and summary."""

import json
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.builders.job import Job
from fedlocal.builders.partitions_used import digest, save_npz
from fedlocal.builders.privacy_leaks import describe_public_draft, write_public_draft
from fedlocal.data.held_out import Fold, Site
from fedlocal.jobs.provenance import Origin, save_origin
from fedlocal.methods.simulation import AnySimulation
from fedlocal.migrations import FORMAT, read_stored
from fedlocal.report.figures.plots import draw_training_curves
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.groups import Group
from fedlocal.report.settings import flatten_config_to_strings
from fedlocal.rounds.evaluations.scoring import Examples
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.runs.record.record import RunRecord, save_record
from fedlocal.runs.results.coefficients import fit_coefficient_table
from fedlocal.runs.results.predictions import (
    compute_method_test_predictions,
    compute_test_predictions,
)
from fedlocal.runs.results.predictions_file import NO_GROUPS
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.result_files import (
    format_csv,
    sanitize_and_flag_divergence,
    write_checksums_and_summary,
    write_client_names,
)
from fedlocal.runs.results.run_result import get_node_devices, summarize_sites
from fedlocal.runs.results.timing import explain_clock_dependence, summarize_workload
from fedlocal.settings.protocol import complete_paper_comparison
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.deviations import is_accepted, refuse_deviation
from fedlocal.utils.files.checksums import digest_json
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import (
    CHECKSUMS,
    CLIENT_TEST,
    COEFFICIENTS,
    CURVES,
    ERROR,
    IMAGE_FORMAT,
    PARTITION,
    PREDICTIONS,
    PREPARATION,
    SPLIT,
    SUMMARY,
    TABLE_1,
    VOCABULARY,
)
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, delete_file, write_atomically
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.published import PUBLISHED
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import escape_control_characters

log = get_logger(__name__)

# Key of the dataset's hash in summary.json.
DATA_DIGEST_KEY = "data_sha256"


def write_initial_files(
    job: Job, origin: Origin, record: RunRecord, folder: Path, is_single_run: bool
) -> None:
    """Write a run's provenance, partition, client names, preprocessing and overview of its data."""
    sim = job.simulation
    # A run that is extended must not look finished.
    for name in (SUMMARY, CHECKSUMS, ERROR):
        delete_file(folder / name)
    _record_and_compare_user_data(job, origin.config.get("dataset", {}), folder, is_single_run)
    save_origin(folder, origin)
    save_record(folder, record)
    write_atomically(folder / PARTITION, lambda path: save_npz(path, job.partition, job.labels))
    # Nodes with local data do not report which examples they hold out.
    if sim.client_test is not None and sim.clients.here is None:
        write_atomically(folder / CLIENT_TEST, sim.client_test.save)
    write_client_names(folder, sim.clients.names)
    parts = {PREPARATION: job.preparation, VOCABULARY: job.vocabulary, IMAGE_FORMAT: job.images}
    for name, part in parts.items():
        if part is not None:
            write_atomically(folder / name, part.to_json())
    if job.overview is not None and sim.account is None:
        write_atomically(folder / TABLE_1, job.overview.to_csv())
    if job.public_template:
        path = write_public_draft(folder, job.public_template)
        if is_single_run:
            print(escape_control_characters(describe_public_draft(path)))


def write_run_results(
    job: Job,
    result: Result,
    origin: Origin,
    metadata: dict[str, Any],
    folder: Path,
    is_single_run: bool,
) -> dict[str, Any]:
    """Write a finished run's model, predictions, curves and summary; return the summary.

    Only a single run (`is_single_run`) gets a figure. The jobs of a sweep share the sweep's
    figure, because drawing one takes as long as running a short job.

    The summary is written last and atomically: a folder that has one holds a finished run.
    """
    sim = job.simulation
    result.save_files(folder)
    # Remove stale predictions: an extended run may diverge, and then writes no new ones.
    delete_file(folder / PREDICTIONS)
    site = str(job.test_part.client) if isinstance(job.test_part, Site) else ""
    if isinstance(sim, Simulation):
        predictions = compute_test_predictions(sim, result, site)
    else:
        predictions = compute_method_test_predictions(sim, result, site)
    if predictions is not None:
        predictions = predictions._replace(group=_list_predicted_groups(job, is_site=bool(site)))
        write_atomically(folder / PREDICTIONS, predictions.save)
    if job.terms and sim.account is not None:
        log.warning(
            "%s is not written with privacy=, because it needs exact sums over all examples",
            COEFFICIENTS,
        )
    elif job.terms and (rows := fit_coefficient_table(sim.clients, job.terms)):
        write_atomically(folder / COEFFICIENTS, format_csv(rows))
    summary = sanitize_and_flag_divergence(_build_summary(job, result, origin)) | metadata
    if PUBLISHED in metadata:
        tests = _count_test_examples(sim)
        summary[PUBLISHED] = complete_paper_comparison(
            metadata[PUBLISHED], sim.clients.x.shape, tests
        )
    if is_single_run:
        settings = flatten_config_to_strings(summary["config"])
        run = FinishedRun(folder, summary["name"], result.history, summary, settings)
        mode = None if sim.account is None else OWNER_ONLY_MODE
        write_atomically(
            folder / CURVES, partial(draw_training_curves, [Group(run.label, {}, (run,))]), mode
        )
    write_checksums_and_summary(folder, summary)
    return summary


def _build_summary(job: Job, result: Result, origin: Origin) -> dict[str, Any]:
    """Return the results, data description and provenance that summary.json holds."""
    sim = job.simulation
    site_summary = summarize_sites(sim, result.ledger)
    summary: dict[str, Any] = {
        "format": FORMAT,
        **result.summary(),
        **({"node_devices": [*devices]} if (devices := get_node_devices(sim)) else {}),
        "partition_sha256": digest(job.partition),
        # Number of examples that several clients hold, and of their copies beyond the first.
        "shared_examples": job.num_shared_examples,
        "redundant_examples": job.num_redundant_examples,
        # Reason why the run cannot be retimed under another clock; "" if it can.
        "clock_decided": explain_clock_dependence(sim),
        "client_weights": np.round(sim.clients.counts, 6).tolist(),
        "protocol": result.training_protocol,
        **summarize_workload(sim),
        "code_sha256": sha256(repr(sorted(origin.code.items())).encode()).hexdigest(),
        "versions": origin.versions,
    }
    if job.num_redundant_examples:
        x, y = sim.clients.x, sim.clients.y
        example_bytes = (x.nbytes + y.nbytes) / len(y)
        summary["copied_bytes"] = round(job.num_redundant_examples * example_bytes)
    if job.compute_data_digest is not None:
        summary[DATA_DIGEST_KEY] = job.compute_data_digest()
    if isinstance(job.test_part, Site):
        summary["held_out"] = str(job.test_part.client)
    if isinstance(job.test_part, Fold):
        sizes = {"train": len(sim.clients.held), "test": _count_test_examples(sim)}
        summary["cross_validation"] = {"fold": job.test_part.fold} | sizes
    # A `fedlocal.Method` may log a custom metric as `exchanged_bytes`.
    summary |= {key: value for key, value in site_summary.items() if key not in result.history[-1]}
    return summary


def _count_test_examples(sim: AnySimulation) -> int:
    if sim.test is None:
        return 0
    return len(sim.test.y if isinstance(sim.test, Examples) else sim.test.rows)


def _list_predicted_groups(job: Job, is_site: bool) -> IntArray:
    """Return the group of each example that has a stored prediction; empty without groups.

    `is_site` says whether the test set is a held-out client, which precedes the clients' own sets.
    """
    sim = job.simulation
    if sim.client_test is None or is_site:
        return NO_GROUPS if job.test_groups is None else job.test_groups
    groups = job.test_groups
    if job.has_client_hold_out:
        groups = None if sim.clients.ties is None else sim.clients.ties.groups
    rows = np.concatenate([sim.client_test.rows[k] for k in sim.client_ids])
    return NO_GROUPS if groups is None else groups[rows]


def _record_and_compare_user_data(
    job: Job, dataset_settings: Mapping[str, Any], folder: Path, is_single_run: bool
) -> None:
    """Record the data of a user's function, and refuse a job that got other data than its sweep.

    That happens with equal dataset settings if, for example, a split has no seed.
    """
    if job.data_function is None:
        return
    settings = digest_json({key: one for key, one in dataset_settings.items() if key != "workers"})
    sim = job.simulation
    # Only hashes with equal keys, such as "Tensor labels", are comparable. The model and the loss
    # decide whether examples are collated.
    form = type(sim.clients.x).__name__
    if is_single_run:
        digests = {}
    elif job.compute_data_digest is not None:
        digests = {form: job.compute_data_digest()}
    else:
        digests = {f"{form} labels": digest_array_contents(job.labels)}
        if job.preparation is None:
            seed = f" with seed {sim.seed}" if sim.origin.is_redrawn else ""
            digests[f"{form} {sim.clients.x.dtype}{seed}"] = digest_array_contents(sim.clients.x)
    # A digest would leak information about private examples.
    stored = digests if job.simulation.account is None else {}
    record = {"format": FORMAT, "settings": settings, "digests": stored}
    # Written first, so that one of two jobs which start together sees the other.
    write_atomically(folder / SPLIT, json.dumps(record, indent=1) + "\n")
    # The command remembers the digests of private jobs too, also in its forked processes.
    differences = [
        NOTICES.is_new(f"{settings} {key}") != NOTICES.is_new(f"{settings} {key} {digest}")
        for key, digest in digests.items()
    ]
    if digests and (any(differences) or _differs_from_other_jobs(folder, settings, digests)):
        if not is_accepted("other_data"):
            delete_file(folder / SPLIT)
        refuse_deviation(
            "other_data",
            f"jobs in {folder.parent} have equal dataset settings but get different data from"
            f" {dataset_settings['_target_']}, so their scores are not comparable. Give a seed to"
            " each generator that its file creates, such as default_rng(0), keep its input files"
            " unchanged, and run the sweep in a new folder",
        )


def _differs_from_other_jobs(folder: Path, settings: str, digests: Mapping[str, str]) -> bool:
    """Compare each digest with that of the first other job that has its key and equal settings."""
    unchecked = dict(digests)
    for other in sorted(folder.parent.iterdir()):
        # A job reports its own damaged files.
        with suppress(OSError, ValueError), wrap_parse_errors(other, "the folder of a job"):
            record = read_stored("split", other / SPLIT)
            stored = record["digests"] if other != folder and record["settings"] == settings else {}
            if any(unchecked.pop(key, value) != value for key, value in stored.items()):
                return True
        if not unchecked:
            break
    return False
