"""Copy a result's frozen parameters lazily, when the user asks for a model.

A run may share its frozen parameters with the model that it was given. Users change a trained model
in place, for example by merging its adapters, and that must reach no other model.
"""

from copy import deepcopy

from torch import nn

from fedlocal.objective.network.frozen import (
    compute_frozen_checksums,
    copy_sharing_frozen,
    count_frozen_bytes,
    find_changed_frozen_parameter,
    find_shareable_frozen_parameters,
    has_memory_to_copy,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


class DeferredModelCopy:
    """A trained model that shares the memory of its frozen parameters with the initial model.

    A `Result` holds this wrapper, and copies those parameters only when `result.model` is read.

    Attributes:
        module: The trained model, which must not be modified.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self._checksums = compute_frozen_checksums(module)

    def check_frozen_unchanged(self) -> None:
        """Raise RuntimeError if a frozen parameter has changed since the run."""
        if name := find_changed_frozen_parameter(self.module, self._checksums):
            raise RuntimeError(
                f"the frozen parameter {name}, which this result shares with the initial model, has"
                " changed since the run; read result.model before you change the initial model, or"
                " give simulate a copy.deepcopy of it"
            )


def resolve_deferred_model_copy(model: nn.Module | DeferredModelCopy) -> nn.Module:
    """Return a result's model as a plain module, with copies of any shared frozen parameters."""
    if not isinstance(model, DeferredModelCopy):
        return model
    model.check_frozen_unchanged()
    return unshare_frozen_parameters(model.module)


def unshare_frozen_parameters(model: nn.Module) -> nn.Module:
    """Return a deep copy of a model, so that no other model shares its frozen parameters.

    A model without frozen parameters is returned as it is. If memory is short, the copy still
    shares them, and a warning says so.
    """
    if not (frozen := find_shareable_frozen_parameters(model)):
        return model
    if has_memory_to_copy(frozen.values()):
        return deepcopy(model)
    log.warning(
        "the memory is too small for another %.3g GB of frozen parameters, so this model shares"
        " them with the run's other models; a change in place, such as peft's merge_and_unload(),"
        " changes all of these models",
        count_frozen_bytes(model) / 1e9,
    )
    return copy_sharing_frozen(model)
