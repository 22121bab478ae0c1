"""The folder `models/RUN` in which a site of a deployment keeps its trained model."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.runs.results.model_files import should_save_adapter_only
from fedlocal.runs.results.model_privacy import Guarantee
from fedlocal.runs.results.pretrained import save_pretrained
from fedlocal.runs.results.result_files import save_tensors
from fedlocal.utils.files.checksums import write_checksums
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import ADAPTER, MODEL, SITE_MODEL
from fedlocal.utils.files.writing import write_atomically


@dataclass(frozen=True)
class SiteModelInfo:
    """Metadata stored with a trained model at a site, a participating machine of a deployment.

    Attributes:
        run: Identifier of the run.
        site: Name of the site.
        clients: Ids of the clients that use this model.
        round: Number of rounds that it was trained for.
        is_finished: False if the run was stopped.
        is_personalized: Whether it is the client's personalized model, and not the global model.
        config: The settings that `fedlocal.predict` needs.
    """

    run: str
    site: str
    clients: list[int]
    round: int
    is_finished: bool
    is_personalized: bool
    config: dict[str, Any]


def write_site_model(
    folder: Path,
    model: nn.Module,
    trained_names: Sequence[str],
    merged_deltas: Mapping[str, Tensor],
    preprocessing_files: Mapping[str, str],
    model_info: SiteModelInfo,
    guarantee: Guarantee | None = None,
) -> None:
    """Save a trained model or its adapters at a deployment site, with all that prediction needs.

    Args:
        folder: The folder, which is created if needed.
        model: The model.
        trained_names: Names of its trained tensors.
        merged_deltas: LoRA weight changes that training has merged into the base model, by layer
            name.
        preprocessing_files: The text of each file that describes the input preprocessing, by file
            name.
        model_info: Metadata of the model, which is written as JSON.
        guarantee: Epsilon and delta of a private run's model.
    """
    folder.mkdir(parents=True, exist_ok=True)
    if should_save_adapter_only(model, trained_names):
        save_pretrained(
            model,
            trained_names,
            changes=merged_deltas,
            folder=folder / ADAPTER,
            guarantee=guarantee,
            omits_base=True,
        )
    else:
        # `get_extra_state` adds other values.
        tensors = {k: one for k, one in model.state_dict().items() if isinstance(one, Tensor)}
        save_tensors(tensors, folder / MODEL, guarantee)
    for name, content in preprocessing_files.items():
        write_atomically(folder / name, content)
    text = json.dumps({"format": FORMAT} | asdict(model_info), indent=1) + "\n"
    write_checksums(folder, {SITE_MODEL: text.encode()})
    write_atomically(folder / SITE_MODEL, text)


def read_site_model_info(folder: Path) -> SiteModelInfo | None:
    """Read the metadata of a model that a deployment site has saved; None if the folder has none.

    Raises:
        FileRefused: The file is damaged, or a later version has written it.
    """
    path = folder / SITE_MODEL
    if not path.is_file():
        return None
    with wrap_parse_errors(path, "the description of a site's model"):
        return SiteModelInfo(**read_stored("site_model", path))
