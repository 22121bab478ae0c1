"""The model instance that all clients train in turn, and its snapshots after `setup_client`."""

from typing import Any

from torch import Tensor, nn

from fedlocal.methods.module_structure import has_default_state_handling, iter_attribute_locations
from fedlocal.methods.module_values import ModuleStateRestorer
from fedlocal.methods.packing import are_equal, is_dense


class WorkingModel:
    """The module that clients train in turn, with a snapshot to reset it to before each client.

    Attributes:
        module: The module.
        module_values: Reads and restores the module's values.
        added_attributes: For each tensor or attribute that `setup_client` added to the module, by
            name, the dict that holds it and its key there. The values are saved with the client's
            state.
        setup_index: A cache in which `StateStore` keeps its index of the module's objects. Clients
            whose states hold only plain data share it.
        is_plain: Whether `load_state_dict` overwrites all parameters and has no other effect.
    """

    def __init__(self, module: nn.Module, initial: dict[str, Tensor], base: Any = None) -> None:
        """Take a snapshot of the module.

        Args:
            module: The module.
            initial: Tensors by name, which the snapshot references instead of copying equal ones.
            base: The `WorkingModel` from before `setup_client`, whose unchanged parts are reused.
        """
        self.module = module
        self.module_values = ModuleStateRestorer(module, base and base.module_values)
        self._values = self.module_values.read("client.model")
        self._tensors = self._values["tensors"]
        # An expanded view of a parameter can be reset only through that parameter.
        is_expanded = any(0 in one.stride() for one in self._tensors.values() if is_dense(one))
        self.is_plain = has_default_state_handling(module) and not is_expanded
        for name, tensor in self._tensors.items():
            # A wrapper, such as an adapter, gives the tensors of its layer other names.
            initial_name = base._names.get(tensor.data_ptr(), name) if base else name
            original = initial.get(initial_name)
            self._tensors[name] = original if are_equal(tensor, original) else tensor.clone()
        self.added_attributes: dict[str, tuple[dict[str, Any], str]] = {}
        self.setup_index: Any = None
        if base is None:
            self._names = {one.data_ptr(): name for name, one in module.named_parameters()}
            self._entries = {
                name: table[key] for name, table, key in iter_attribute_locations(module)
            }
        else:
            self.added_attributes = base._find_added_attributes()

    def reset(self, copies_parameters: bool = True) -> nn.Module:
        """Restore the module to the snapshot and return it.

        If `copies_parameters` is false, the caller must overwrite the values of all parameters.
        """
        self.module_values.write(self._values, "client.model", copies_parameters)
        return self.module

    def record_setup(self) -> WorkingModel:
        """Return a snapshot of the module after `setup_client`; `self` if nothing has changed."""
        if self.module_values.is_unchanged(self._values):
            return self
        return WorkingModel(self.module, self._tensors, self)

    def _find_added_attributes(self) -> dict[str, tuple[dict[str, Any], str]]:
        """Return (holding dict, key) of each attribute set since the snapshot, by dotted name."""
        tensors = {id(one) for one in self._entries.values() if isinstance(one, Tensor)}
        return {
            name: (table, key)
            for name, table, key in iter_attribute_locations(self.module)
            if table[key] is not self._entries.get(name, self) and id(table[key]) not in tensors
        }
