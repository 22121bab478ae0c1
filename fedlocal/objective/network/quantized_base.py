"""Keep the quantized layers of a `fedlocal.Method`'s models constant, without a second copy."""

from torch import nn

from fedlocal.objective.network.frozen import compute_tensor_checksum
from fedlocal.objective.network.quantized import (
    find_8_bit_states,
    is_quantized,
    list_quantization_tensors,
)
from fedlocal.utils.errors import HookError


class QuantizedBase:
    """Guard that keeps the quantized weights of a base model, as in QLoRA, constant.

    All models of a run share the memory of these weights. `restore` undoes reassignments, and
    `check` raises an error if the values have been overwritten.

    Attributes:
        parameters: The quantized parameters, by name.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self.parameters = {n: one for n, one in module.named_parameters() if is_quantized(one)}
        self._memory = [(one, one.data) for one in self.parameters.values()]
        self._states = [(one, dict(vars(one))) for one in find_8_bit_states(module).values()]
        self._checksums = {name: self._compute_checksums(name) for name in self.parameters}

    def restore(self) -> None:
        """Undo reassignments of quantized weights, as when peft merges an adapter."""
        for parameter, memory in self._memory:
            parameter.data = memory
        for state, attributes in self._states:
            vars(state).clear()
            vars(state).update(attributes)

    def check(self, path: str) -> None:
        """Raise HookError if a quantized parameter has changed; `path` is the module's name."""
        for name, checksums in self._checksums.items():
            if self._compute_checksums(name) != checksums:
                raise HookError(
                    f"a hook has changed the quantized parameter {name} of {path}, which all models"
                    " and messages share; write only to trained tensors, or use load_state_dict(),"
                    " and load your base model again"
                )

    def _compute_checksums(self, name: str) -> list[int]:
        """Return checksums of the codes and scales of the quantized parameter `name`."""
        tensors = list_quantization_tensors(self._module.get_parameter(name))
        layer = self._module.get_submodule(name.rpartition(".")[0])
        tensors += [one.SCB for one in find_8_bit_states(layer).values() if one.SCB is not None]
        return [compute_tensor_checksum(one.detach()) for one in tensors]
