"""Compare a job with the run that its folder holds."""

from collections.abc import Collection
from pathlib import Path

from fedlocal.config.errors import ConfigError
from fedlocal.config.job import Job
from fedlocal.jobs.provenance import (
    TARGET,
    Origin,
    check_same_run,
    list_hydra_targets,
    load_origin,
    raise_changed_code_error,
)
from fedlocal.runs.record.comparison import compare_code, explain_resume_refusal
from fedlocal.runs.record.description import create_run_record
from fedlocal.runs.record.record import RunRecord, load_record
from fedlocal.utils.user_code import get_top_level_package


def create_job_record(job: Job, origin: Origin, scans_weights_and_data: bool = True) -> RunRecord:
    """Describe a job's settings, data, model layers and user code, for comparison on resume.

    `origin` supplies the job's configuration. With `scans_weights_and_data=False`, the slow passes
    over all weights and data are skipped.
    """
    strategy = origin.config.get("strategy", {}).get(TARGET, "")
    targets = list_hydra_targets(origin.config)
    return create_run_record(job.simulation, job.network, targets, strategy, scans_weights_and_data)


def check_command_matches_stored_run(
    folder: Path, origin: Origin, record: RunRecord, strict: bool, unused_keys: Collection[str]
) -> None:
    """Check that the current command has the settings and code of the run that it would resume.

    Args:
        folder: The stored run's folder.
        origin: The current job's settings, code hashes and versions.
        record: The current job's description, with the hashes of the user's files.
        strict: Whether changed code is an error. Of the user's code, only the packages that the
            configuration names are checked.
        unused_keys: Top-level settings that the run does not use, which may differ.

    Raises:
        ConfigError: The folder holds another run.
    """
    stored = load_origin(folder)
    check_same_run(folder, before=stored, now=origin, strict=strict, unread=unused_keys)
    if strict and (stored_record := load_record(folder)) is not None:
        packages = {
            *map(
                get_top_level_package,
                list_hydra_targets(stored.config) + list_hydra_targets(origin.config),
            )
        }
        files = [name for name in compare_code(stored_record, record) if name.endswith(".py")]
        if edited := [
            name for name in files if get_top_level_package(name.replace("/", ".")) in packages
        ]:
            raise_changed_code_error(folder, [f"code of {name}" for name in edited])


def check_layers_and_code_unchanged(
    folder: Path,
    stored_record: RunRecord,
    current_record: RunRecord,
    may_train: bool = True,
    strict: bool = True,
) -> None:
    """Raise ConfigError if changed model layers or code forbid using the stored run.

    Args:
        folder: The stored run's folder, for the message.
        stored_record: The description of the stored run.
        current_record: The description of the current job.
        may_train: True if further rounds may be trained; False if finished results are only reused.
        strict: Whether other attributes of the same layers are an error in a run without privacy.
    """
    if reason := explain_resume_refusal(stored_record, current_record, may_train, strict):
        raise ConfigError(f"{folder} {reason}")
