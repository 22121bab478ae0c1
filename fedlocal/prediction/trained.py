"""`fedlocal.predict`: apply the trained model of a run folder to new table rows or images."""

import csv
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np
from omegaconf import DictConfig, OmegaConf
from safetensors.torch import load_file
from torch import nn

from fedlocal.builders.initial_weights import load_weights
from fedlocal.data.tables.columns import format_name_list
from fedlocal.objective.scoring.decision import Scoring
from fedlocal.prediction.checkpoints import build_untrained_model, export_checkpoint_for_prediction
from fedlocal.prediction.new_examples import (
    PredictionInputs,
    compute_prediction_outputs,
    read_prediction_inputs,
    read_preprocessing,
)
from fedlocal.report.runs import find_folders_containing, read_runs
from fedlocal.runs.results.model_files import get_client_model_path, read_site_model_info
from fedlocal.runs.results.pretrained import check_not_adapter_only
from fedlocal.runs.results.result_files import read_client_names
from fedlocal.settings.user_modules import working_directory_on_sys_path
from fedlocal.utils.checks import check_types
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.run_layout import (
    CLIENT_SCORES,
    MODEL,
    ORIGIN,
    PERSONAL,
    SUMMARY,
    insert_before_extension,
)
from fedlocal.utils.files.selection import choose_model_suffix
from fedlocal.utils.text import escape_csv_cell

if TYPE_CHECKING:
    from pandas import DataFrame


@working_directory_on_sys_path()
def predict(
    folder: str | Path,
    rows: str | Path | DataFrame | Iterable[Any],
    client: int | str | None = None,
    best: bool | None = None,
    scoring: Scoring | None = None,
) -> DataFrame:
    """Apply the model that a run trained on a table or on images to new rows or image files.

    The rows get the same preprocessing as the training examples: imputation, encoding and scaling,
    with the same missing-value codes and units. For an unfinished run, the rounds up to its last
    checkpoint count.

    Args:
        folder: The run folder, or `models/RUN` in the folder of a site of a deployment.
        rows: A file or a DataFrame with the columns of the training table, in any order; the target
            column is not needed. One row as `{column: value}`, or a list of such rows, also works.
            For images: a file, a folder or a list of them, which are resized and scaled as in the
            run.
        client: The client whose personalized model is used, as a number from 0 to K - 1 or as a
            name. None uses the global model, if the run has one. A site's folder holds one model,
            which is the site's personalized model if it has one.
        best: None uses the run's model: that of the round which `checkpoint.best` or patience has
            selected, or else that of the last round. True requires the best round, and False uses
            the last round.
        scoring: Whether the outputs are logits or probabilities, for a folder without
            `scoring.json`. Its fields take precedence over those of that file.

    Returns:
        A DataFrame with the predicted target of each row, with classes given by name. For
        classification it also has a column `probability of CLASS` for each class. An empty row of a
        file gets no prediction, and its row number is missing from the index. Images are indexed by
        their paths, and their predictions are in the column `class`.

    Raises:
        FileNotFoundError: The file does not exist, the folder is that of a sweep, or the run used
            neither a table nor images.
        ValueError: The folder has no run or checkpoint, the client or the best model does not
            exist, a column is missing or has a different unit, or the model's outputs are not
            finite.
    """
    check_types(scoring=(scoring, Scoring))
    folder = Path(folder).expanduser()
    if (stored := read_site_model_info(folder)) is not None:
        if client not in (None, stored.site, *stored.clients):
            raise ValueError(
                f"{folder} holds only the model of site {stored.site}; leave out client={client!r}"
            )
        is_best = stored.last_round is not None
        is_last = stored.last_round in (None, stored.round)
        if best is not None and not (is_best if best else is_last):
            raise ValueError(
                f"{folder} holds only the model of site {stored.site} after round {stored.round};"
                f" leave out best={best}, or give the run folder"
            )
        site_summary = {"config": stored.config, "client": stored.clients[0]}
        return _predict_from_files(folder, folder, site_summary, rows, None, None, scoring)
    if (folder / SUMMARY).exists():
        summary = read_runs([folder])[0].summary
        return _predict_from_files(folder, folder, summary, rows, client, best, scoring)
    if not (folder / ORIGIN).exists():
        if runs := find_folders_containing([folder], SUMMARY):
            raise FileNotFoundError(
                f"{folder} has no model, but contains runs; give one of them, such as {runs[0]}"
            )
        raise ValueError(
            f"no finished run in {folder}, and no checkpoint; give the folder of a run"
        )
    with TemporaryDirectory(ignore_cleanup_errors=True) as export_dir:
        summary = export_checkpoint_for_prediction(
            folder, Path(export_dir), include_best=best is not False, uses_client=client is not None
        )
        return _predict_from_files(folder, Path(export_dir), summary, rows, client, best, scoring)


def _predict_from_files(
    folder: Path,
    model_dir: Path,
    summary: Mapping[str, Any],
    rows: Any,
    client: int | str | None,
    best: bool | None,
    scoring: Scoring | None,
) -> DataFrame:
    """Load a run's stored model and preprocessing, and return the predictions for new inputs.

    `model_dir` has the model files: it is `folder`, or a temporary export of an unfinished run's
    checkpoint. See `predict` for the other arguments.
    """
    cfg = OmegaConf.create(summary["config"])
    assert isinstance(cfg, DictConfig)
    preprocessing = read_preprocessing(model_dir)
    if best and summary.get("best_round") is None:
        raise ValueError(
            f"{folder} has no best model; leave out best=True, or run with"
            " checkpoint.best=validation_loss to keep one"
        )
    suffix = choose_model_suffix(summary, best)
    client_index = (
        None if client is None else _resolve_client_index(client, folder, model_dir, cfg.K)
    )
    inputs = read_prediction_inputs(rows, preprocessing, cfg.dataset)
    model = _load_requested_model(folder, model_dir, suffix, summary, cfg, inputs, client_index)
    return inputs.tabulate(compute_prediction_outputs(folder, model, inputs, scoring or Scoring()))


def _load_requested_model(
    folder: Path,
    model_dir: Path,
    suffix: str,
    summary: Mapping[str, Any],
    cfg: DictConfig,
    inputs: PredictionInputs,
    client: int | None,
) -> nn.Module:
    """Load the global model, or the personalized model of `client`, from `model_dir`.

    `suffix` is that of the files of the requested round. `folder` names the run in errors.
    """
    check_not_adapter_only(get_client_model_path(model_dir, client or 0, suffix).with_suffix(""))
    check_not_adapter_only(model_dir / insert_before_extension(MODEL, suffix))
    is_global = client is None and summary.get("own_models") == "beside"
    if get_client_model_path(model_dir, 0, suffix).exists() and not is_global:
        if client is None:
            raise _build_client_required_error(folder, cfg.K)
        return _load_model(get_client_model_path(model_dir, client, suffix), cfg, inputs, client)
    path = model_dir / insert_before_extension(MODEL, suffix)
    personal = model_dir / insert_before_extension(PERSONAL, suffix)
    if "own_models" in summary and not (is_global or personal.exists()):
        raise ValueError(
            f"{folder}: the personalized models are on the clients' machines, and not in this"
            " folder; each site has its own in models/"
        )
    model = _load_model(path, cfg, inputs, summary.get("client", 0))
    if personal.exists() and not is_global:
        # Each tensor of personalized parameters or buffers has a row per client.
        verify_checksum(personal)
        parts: dict[str, Any] = load_file(personal)
        if client is None:
            raise _build_client_required_error(folder, len(next(iter(parts.values()))))
        model.load_state_dict({name: part[client] for name, part in parts.items()}, strict=False)
    return model


def _build_client_required_error(folder: Path, client_count: int) -> ValueError:
    """Build the error for calling `predict` without `client` on a run without a global model."""
    return ValueError(
        f"{folder}: each client has a personalized model;"
        f" give client=0 to {client_count - 1}, got None"
    )


def _load_model(path: Path, cfg: DictConfig, inputs: PredictionInputs, client: int) -> nn.Module:
    """Build the model in eval mode with the weights at `path`.

    `client` selects the architecture if the clients have different ones.
    """
    outputs = 1 if inputs.classes is None else len(inputs.classes)
    model = build_untrained_model(cfg, inputs.shape, outputs, client=client, scaling=inputs.scaling)
    verify_checksum(path)
    load_weights(model.float(), path)
    # After loading: `eval()` may cache values of the weights.
    return model.eval()


def _resolve_client_index(
    client: int | str, folder: Path, model_dir: Path, client_count: int
) -> int:
    """Return the index of a client that is given by index or name.

    The names are read from the run's `folder` and from `model_dir`, which has its model files.

    Raises:
        ValueError: There is no such client, or an integer is ambiguous because it is also the name
            of a different client.
    """
    names = dict[str, int]()
    table = model_dir / CLIENT_SCORES
    if table.exists():
        verify_checksum(table)
        with table.open(encoding="utf-8", newline="") as text:
            names = {
                row["name"]: int(row["client"]) for row in csv.DictReader(text) if "name" in row
            }
    # A finished run accepts a number that is the name of an untested client.
    if isinstance(client, str) or model_dir != folder:
        stored = read_client_names(folder, client_count) or ()
        names |= {escape_csv_cell(name): number for number, name in enumerate(stored)}
    # A client may hold the rows of several names, and some of them with another client.
    parts = [(part, number) for name, number in names.items() for part in name.split(", ")]
    name_counts = Counter(part for part, _ in parts)
    unique_names = {part: number for part, number in parts if name_counts[part] == 1}
    number = (
        (unique_names | names).get(escape_csv_cell(client)) if isinstance(client, str) else client
    )
    if number is client and unique_names.get(str(client), client) != client:
        raise ValueError(
            f"{folder}: client={client} is ambiguous: the client with this name is not client"
            f" number {client}; give a name as text, client={str(client)!r}"
        )
    if isinstance(number, int | np.integer) and 0 <= number < client_count:
        return int(number)
    named = f", or one of the names {format_name_list(names)}" if names else ""
    raise ValueError(
        f"{folder}: there is no client {client!r}; give client=0 to {client_count - 1}{named}"
    )
