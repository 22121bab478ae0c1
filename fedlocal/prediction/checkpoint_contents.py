"""`fedlocal.read_checkpoint`: the weights and history of an unfinished run, without its data."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from omegaconf import DictConfig
from torch import Tensor, nn

from fedlocal.builders.data import build_dataset
from fedlocal.builders.initial_weights import StoredWeights
from fedlocal.builders.model import build_model_factory
from fedlocal.builders.run import USER_ERRORS
from fedlocal.data.loaders.text.stored_vocabulary import Vocabulary, read_vocabulary
from fedlocal.migrations.weights import Sizes, infer_model_sizes
from fedlocal.prediction.new_examples import get_input_shape_and_classes, read_preprocessing
from fedlocal.prediction.trained import build_untrained_model
from fedlocal.settings.target_lookup import preserve_sys_modules, working_directory_on_sys_path
from fedlocal.utils.checks import check_types
from fedlocal.utils.files.run_layout import VOCABULARY
from fedlocal.utils.run_warnings import suppress_warnings
from fedlocal.utils.user_code import read_signature
from fedlocal.vectors.rng import use_global_seed

# A model's constructor may refuse wrong sizes in any of these ways.
_BUILD_ERRORS = (*USER_ERRORS, LookupError, RuntimeError, TypeError)


class CheckpointContents:
    """The history and the weights in a run's last checkpoint, from `read_checkpoint`.

    Attributes:
        history: A row of metrics for each round up to the checkpoint, as in `Result.history`.
    """

    def __init__(self, weights: StoredWeights, model: nn.Module | None) -> None:
        self.history: list[dict[str, Any]] = weights.history
        self._weights = weights
        self._model = model

    def state_dict(self) -> dict[str, Tensor]:
        """Return the weights of the global model by name, for `load_state_dict`.

        A checkpoint holds the shared parameters and the averaged buffers, in the run's dtype. The
        other entries, such as frozen and personal parameters, are those of the `model` that
        `read_checkpoint` got, and are missing without one.

        Raises:
            ValueError: The run has no global model, or the checkpoint needs a `model` that fits.
        """
        if self._model is not None:
            return self._model.state_dict() | self._weights.build_state_dict(self._model)
        model = _build_matching_model(self._weights) if self._weights.needs_model else None
        return self._weights.build_state_dict(model)


def read_checkpoint(folder: str | Path, model: nn.Module | None = None) -> CheckpointContents:
    """Read the last checkpoint of a run, without its training data and without changing a file.

    This also works if the run cannot be resumed, or if its components are not imported.

    Args:
        folder: The run folder of the command, or the folder of `simulate(resume=)`.
        model: The run's model, which is not changed. It completes the weights, and names them if
            the checkpoint does not.

    Raises:
        FileNotFoundError: The folder has no checkpoint.
        ValueError: The checkpoint is damaged.
    """
    check_types(model=(model, nn.Module))
    return CheckpointContents(StoredWeights.read(Path(folder).expanduser()), model)


@working_directory_on_sys_path()
@preserve_sys_modules()
@use_global_seed(0)
def _build_matching_model(weights: StoredWeights) -> nn.Module:
    """Build the model of a run's configuration with sizes that fit its unnamed weights."""
    if weights.config:
        cfg = DictConfig(weights.config)
        with suppress_warnings():
            for sizes in _propose_sizes(weights, cfg):
                model = None
                with suppress(*_BUILD_ERRORS):
                    model = build_untrained_model(cfg, *sizes)
                if model is not None and weights.count_surplus(model) == 0:
                    return model
    raise ValueError(
        f"the checkpoint of {weights.folder} does not hold the names and shapes of its weights;"
        " give the run's model, as in fedlocal.read_checkpoint(folder, model)"
    )


def _propose_sizes(weights: StoredWeights, cfg: DictConfig) -> Iterator[Sizes]:
    """Yield the sizes of a run's data by its preprocessing, by its dataset, and by its weights."""
    folder = weights.folder
    with suppress(*_BUILD_ERRORS):
        shape, classes = get_input_shape_and_classes(read_preprocessing(folder))
        yield shape, len(classes) if classes else 1, None
    with suppress(*_BUILD_ERRORS):
        cfg.dataset.validation_fraction = 0.0
        dataset = build_dataset(cfg)
        yield dataset.input_shape, dataset.num_outputs, dataset.num_tokens
    with suppress(*_BUILD_ERRORS):
        path = folder / VOCABULARY
        yield infer_model_sizes(
            folder,
            weights.config["dataset"],
            vocabulary=read_vocabulary(path) if path.exists() else Vocabulary(),
            takes_tokens="num_tokens" in read_signature(build_model_factory(cfg)).parameters,
            count_surplus=lambda sizes: weights.count_surplus(build_untrained_model(cfg, *sizes)),
        )
