"""Store the `state` and the model of a client or the server after a round, and load them again.

Every round starts from the stored copy. An uninterrupted run therefore takes the same path as a
resumed one, and no state shares memory with a model that another client trains.

The stored copy also holds fedlocal's internal state, which is hidden from hooks. On a client that
is the compressor's state, such as the error feedback residual; on the server, the schedule and
batch positions, availability and attack.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType
from typing import Any
from uuid import uuid4

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from fedlocal.methods.batches import is_client_loader_or_dataset
from fedlocal.methods.packing import (
    MUTABLE_TYPES,
    PRIMITIVE_TYPES,
    Packed,
    Packer,
    can_pack,
    copy_tensor,
    create_reference_resolvers,
    describe_container_type,
    is_dense,
    read_state_graph,
    rebuild_packed_value,
)
from fedlocal.methods.simulation import MethodSimulation, MethodState
from fedlocal.methods.state.graph import (
    MissingObjectError,
    StateReader,
    StateWriter,
    read_rng_state,
)
from fedlocal.methods.state.module_values import (
    ModuleStateRestorer,
    WorkingModel,
    iter_attribute_locations,
    list_tensors,
)
from fedlocal.methods.state.setup_objects import (
    SetupObjectIndex,
    has_state_dict,
    iter_items_with_paths,
    list_hooks_with_paths,
    read_attributes_to_save,
)
from fedlocal.migrations import FORMAT
from fedlocal.migrations.states import fit_method_state
from fedlocal.objective.network.frozen import is_quantized
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import MethodError

_GRAPH_KEY = "protocol"


class StateStore:
    """Serializes one client's or the server's state after a round, and restores it for the next.

    The state is the dict `client.state` or `server.state` of a `fedlocal.Method`, and the model if
    it lasts between rounds. Modules and optimizers that the setup hook created are restored in
    place.
    """

    def __init__(self, sim: MethodSimulation, role: str, state: dict[Any, Any], model: Any) -> None:
        """Record the objects that the setup hook has created.

        Args:
            sim: The run.
            role: "client" or "server".
            state: The state after the setup hook.
            model: A module that lasts between rounds, a `WorkingModel`, or None.
        """
        self._sim = sim
        self._role = role
        entries = [*_list_nested_values(state, f"{role}.state", set())]
        self._objects = {f"{role}.model": model} if isinstance(model, nn.Module) else {}
        self._objects |= _select_stateful_objects(entries)
        self._persistent_modules = {
            path: one for path, one in self._objects.items() if isinstance(one, nn.Module)
        }
        self._module_values = {
            path: ModuleStateRestorer(one) for path, one in self._persistent_modules.items()
        }
        self._modules = dict(self._persistent_modules)
        self._added_attributes = {}
        if isinstance(model, WorkingModel):
            self._modules["client.model"] = model.module
            self._added_attributes = model.added_attributes
        roots: list[tuple[str, Any]] = [*self._objects.items()]
        roots += ((path, value) for path, value in entries if _must_be_created_in_setup(value))
        if isinstance(model, WorkingModel) and not roots:
            model.setup_index = model.setup_index or self._index_setup_objects(roots)
            self._setup_objects, self._roots = model.setup_index
        else:
            self._setup_objects, self._roots = self._index_setup_objects(roots)
        # Objects that cannot be stored stay alive. `_is_lost` says whether a resume needs them.
        self._unstored = dict[str, Any]()
        self._is_lost = dict[str, bool]()
        self._last_saved: Packed | None = None
        # The stored form of a state without any content, which most clients have.
        self._empty_state: Packed | None = None
        self._id = uuid4().hex

    def save(self, state: dict[Any, Any], carried: Any = None, /, **notes: str) -> Packed:
        """Return a serialized copy of a state, its modules and optimizers, and a persistent model.

        Args:
            state: `client.state` or `server.state`.
            carried: Internal state that hooks do not see, such as a compressor's residual.
            notes: Additional top-level entries for the JSON graph.

        Raises:
            MethodError: An entry cannot be stored; the message names its key.
        """
        has_objects = self._objects or self._roots or self._added_attributes or self._unstored
        is_empty = not (state or notes or has_objects) and carried is None
        if is_empty and self._empty_state:
            return self._empty_state
        graph, tensors, self._unstored = self._serialize_state(state)
        graph = graph | notes | {"format": FORMAT}
        if carried is not None and not (isinstance(carried, tuple) and not carried):
            packer = _ArrayPacker({})
            graph[_GRAPH_KEY] = len(tensors), packer.add(carried, "the state of a component")
            tensors = *tensors, *packer.finish(None).tensors
        stored = Packed(json.dumps(graph), tuple(map(copy_tensor, tensors)))
        if self._unstored.keys() - self._is_lost.keys():
            self._record_lost_objects(state, stored)
        if lost := [path for path in self._unstored if self._is_lost[path]]:
            self._sim.hooks.warn_once(f"{self._role} lost", _describe_unserializable_objects(lost))
            stored = stored._replace(structure=json.dumps(graph | {"lost": lost, "id": self._id}))
        self._last_saved = stored if self._objects or self._unstored else None
        self._empty_state = stored if is_empty else None
        return stored

    def check_resumable(self, stored: Packed) -> None:
        """Raise MethodError if a state needs unserializable objects left in another process."""
        if self._id not in stored.structure:
            check_state_complete(stored)

    @torch.no_grad()
    def load(self, stored: Packed) -> dict[Any, Any]:
        """Load what `save` returned into the objects and the model; return the state."""
        try:
            return {} if stored is self._empty_state else self._deserialize_state(stored)
        except MissingObjectError:
            raise MethodError(
                f"setup_{self._role} creates other modules or optimizers than the stored run has;"
                " restore the method, or run in another folder"
            ) from None

    def _deserialize_state(self, stored: Packed) -> dict[Any, Any]:
        """Restore a state, and return its dict.

        Raises:
            MissingObjectError: The setup hook created other objects than the state refers to.
        """
        graph = fit_method_state(
            read_state_graph(stored),
            [*self._objects.values()],
            self._setup_objects.paths,
            is_quantized,
            describe_container_type,
        )
        unpack = self._create_unpacker(stored)
        if len(graph["objects"]) != len(self._objects):
            raise MissingObjectError
        for (path, target), content in zip(self._objects.items(), graph["objects"], strict=True):
            if isinstance(target, nn.Module):
                self._module_values[path].write(unpack(content), path)
            elif isinstance(target, Tensor) and content is not None:
                data = unpack(content)
                target.grad = None
                target.data = data
        if stored is not self._last_saved:
            self._last_saved = None
            self._load_state_dicts(graph, stored)
        is_alive = stored is self._last_saved or graph.get("id") == self._id
        unstored = self._unstored if is_alive else {}

        # Restore the attributes and gradients of the setup objects.
        reader = StateReader(graph["nodes"], self._setup_objects, unpack, unstored)
        for reference in graph["roots"]:
            with suppress(MissingObjectError):
                reader.read(reference)
        for name, (table, key) in self._added_attributes.items():
            with suppress(MissingObjectError, KeyError):
                table[key] = reader.read(graph["added"][name])
        reader.accepts_base_class = True
        for access, references in zip(self._module_values.values(), graph["extras"], strict=True):
            access.write_attributes_and_gradients(*map(reader.read, references))
        return reader.read(graph["state"])

    def _serialize_state(
        self, state: dict[Any, Any]
    ) -> tuple[Any, tuple[Tensor, ...], dict[str, Any]]:
        """Serialize a state; return the JSON graph, its tensors, and unstorable objects by path."""
        role = self._role
        sim = self._sim
        advice = f"create it in setup_{role} and change it in place, or keep its state_dict()"
        packer = Packer(sim.constants, [*self._objects.values()], sim.device, advice)
        writer = StateWriter(self._setup_objects, packer)
        opaque_ids = self._setup_objects.opaque_ids
        graph: dict[str, Any] = {"nodes": writer.nodes, "objects": [], "extras": []}
        graph["state"] = writer.add(state, f"{role}.state", is_entry=True)
        graph["roots"] = [writer.add(value, path) for path, value in self._roots]
        graph["added"] = {
            name: writer.add(table.get(key), f"client.model.{name}")
            for name, (table, key) in self._added_attributes.items()
        }
        for path, value in self._objects.items():
            if isinstance(value, nn.Module):
                values = self._module_values[path].read(path)
                # Gradients would double the storage of each client's model.
                named = () if path == "client.model" else value.named_parameters()
                gradients = {name: one.grad for name, one in named if is_dense(one.grad)}
                extras = values["attributes"], gradients
                graph["extras"].append([writer.add(part, path) for part in extras])
                content = packer.add(values | {"attributes": {}}, path)
            elif isinstance(value, Tensor):
                content = packer.add_tensor(value) if id(value) in opaque_ids else None
            else:
                content = writer.add(value.state_dict(), f"{path}.state_dict()")
            graph["objects"].append(content)
        fixed = (one for one in self._setup_objects.by_path.values() if id(one) in opaque_ids)
        self._refuse_lost_changes(writer.link_views(filter(is_dense, fixed)))
        return graph, packer.finish(None).tensors, writer.unstored

    def _refuse_lost_changes(self, copied: list[tuple[str, Tensor]]) -> None:
        """Refuse module changes and shared memory that will not survive until the next round.

        `copied` has the path of each state entry that views a model's tensor, with that tensor.
        """
        refuse = self._sim.hooks.refuse_lost_state
        for path, access in self._module_values.items():
            if change := access.find_unstored_change():
                refuse(
                    f"{path} undone",
                    f"a change to {change} in {path} is undone after each round; make the change in"
                    f" setup_{self._role}, or repeat it in every round",
                )
            tensors = list_tensors(self._persistent_modules[path]) if copied else ()
            tensor_ids = {id(one) for _, one in tensors}
            if entry := next((entry for entry, base in copied if id(base) in tensor_ids), None):
                refuse(
                    f"{path} copied",
                    f"{entry} shares memory with {path}, but is a separate copy in the next round;"
                    " store a clone() or deepcopy, or use the module itself",
                )

    def _load_state_dicts(self, graph: dict[str, Any], stored: Packed) -> None:
        """Call `load_state_dict` of optimizers and the like, for state outside their attributes."""
        reader = StateReader(
            nodes=graph["nodes"],
            setup_objects=self._setup_objects,
            unpack=self._create_unpacker(stored),
            unstored={},
            returns_copies=True,
            accepts_base_class=True,
        )
        for target, content in zip(self._objects.values(), graph["objects"], strict=True):
            if not isinstance(target, nn.Module | Tensor):
                with suppress(MissingObjectError):
                    target.load_state_dict(reader.read(content))

    def _record_lost_objects(self, state: dict[Any, Any], stored: Packed) -> None:
        """Record which unstored objects are not rebuilt by the `load_state_dict` of their owner."""
        self._load_state_dicts(read_state_graph(stored), stored)
        still_unstored = self._serialize_state(state)[2]
        remaining_ids = {*map(id, still_unstored.values())}
        module_paths = tuple(f"{path}[" for path in self._persistent_modules)
        for path, one in self._unstored.items():
            # Some optimizers keep the closure or the loss function of their last step.
            is_closure = callable(one) and not (isinstance(one, nn.Module) and one.state_dict())
            is_closure &= ".hooks[" not in path and path not in self._setup_objects.by_path
            if ".state_dict()" in path or path.startswith(module_paths):
                self._is_lost[path] = not (is_closure or can_pack(one))
            else:
                self._is_lost[path] = not is_closure and id(one) in remaining_ids

    def _create_unpacker(self, stored: Packed) -> Any:
        """Return a function that rebuilds a value from a structure in `stored`, copying tensors."""
        resolvers = create_reference_resolvers(stored, self._sim.constants, self._sim.device)
        return partial(rebuild_packed_value, resolvers=resolvers)

    def _index_setup_objects(
        self, roots: list[tuple[str, Any]]
    ) -> tuple[SetupObjectIndex, list[Any]]:
        """Return all objects that setup has built, and the roots from which they are reachable."""
        shared = self._sim.shared_objects.paths.keys() - {id(one) for _, one in roots}
        added = [
            (f"client.model.{name}", table[key])
            for name, (table, key) in self._added_attributes.items()
        ]
        parts = []
        for path, module in self._modules.items():
            for name, one in (*module.named_modules(), *list_tensors(module)):
                part_path = f"{path}.{name}".rstrip(".")
                parts.append((part_path, one))
                roots += list_hooks_with_paths(one, part_path)
        for path, module in self._persistent_modules.items():
            for name, table, key in iter_attribute_locations(module):
                if not isinstance(table[key], (*PRIMITIVE_TYPES, Tensor)):
                    roots.append((f"{path}.{name}", table[key]))
        fixed = {id(one) for _, one in parts} - {id(one) for _, one in added if is_dense(one)}
        return SetupObjectIndex([*parts, *roots, *added], fixed | shared), roots


def check_state_complete(packed_state: Packed) -> None:
    """Raise MethodError if a saved state omits unserializable objects that resuming needs."""
    graph = read_state_graph(packed_state) if '"lost"' in packed_state.structure else {}
    if "lost" in graph:
        raise MethodError(_describe_unserializable_objects(graph["lost"]))


def _describe_unserializable_objects(access_paths: list[str]) -> str:
    """Return the message that the objects at these paths cannot be stored and prevent resuming."""
    return (
        f"{', '.join(access_paths[:3])} cannot be stored, so the run cannot resume or move to"
        " another process; create it in the setup hook, or rebuild it in its owner's"
        " load_state_dict"
    )


def _must_be_created_in_setup(value: Any) -> bool:
    """Return whether a value in `client.state` or `server.state` must come from a setup hook.

    Plain data can be rebuilt from a saved state. Functions, random generators, the client's data
    loaders and instances of custom classes cannot, so `setup_client` or `setup_server` must create
    them.
    """
    if isinstance(value, MUTABLE_TYPES):
        return describe_container_type(value) is None
    if is_client_loader_or_dataset(value):
        return True
    if isinstance(value, FunctionType | RemovableHandle) or read_rng_state(value) is not None:
        return True
    return not isinstance(value, tuple) and read_attributes_to_save(value) is not None


def _select_stateful_objects(entries: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the modules, optimizers, schedulers and trained tensors among (path, value) pairs."""
    optimizers = (one for _, one in entries if isinstance(one, torch.optim.Optimizer))
    optimized = {id(p) for one in optimizers for group in one.param_groups for p in group["params"]}

    def is_object(value: Any) -> bool:
        if isinstance(value, Tensor):
            return id(value) in optimized or (value.requires_grad and value.is_leaf)
        return not isinstance(value, MUTABLE_TYPES | tuple) and has_state_dict(value)

    return {path: one for path, one in entries if is_object(one)}


def _list_nested_values(
    value: Any, access_path: str, seen_ids: set[int]
) -> Iterator[tuple[str, Any]]:
    """Yield (path, value) for a value and, recursively, for all items of its containers.

    `access_path` is the expression that leads to `value`, such as "client.state". Objects whose
    `id()` is in `seen_ids` are skipped, and each yielded object's id is added to `seen_ids`.
    """
    if id(value) not in seen_ids:
        seen_ids.add(id(value))
        yield access_path, value
        if isinstance(value, MUTABLE_TYPES | tuple):
            for item_path, item in iter_items_with_paths(value, access_path):
                yield from _list_nested_values(item, item_path, seen_ids)


class _ArrayPacker(Packer):
    """Serializes nested values to JSON plus tensors like `Packer`, but also accepts NumPy arrays.

    The state of a client availability model may contain such arrays.
    """

    def _convert_value(self, value: Any, path: str) -> Any:
        if isinstance(value, np.ndarray):
            _, position = self.add_tensor(torch.from_numpy(value.copy()))
            return ["array", position]
        return super()._convert_value(value, path)


def read_internal_state(packed_state: Packed | None, device: torch.device) -> Any:
    """Return a copy of the internal state in a stored state; None if there is none."""
    if packed_state is None:
        return None
    graph = read_state_graph(packed_state)
    if _GRAPH_KEY not in graph:
        return None
    first_tensor, structure = graph[_GRAPH_KEY]
    protocol_part = packed_state._replace(tensors=packed_state.tensors[first_tensor:])
    readers = create_reference_resolvers(protocol_part, {}, device)
    array_reader = {"array": lambda at: readers["cpu"](at).numpy()}
    return rebuild_packed_value(structure, readers | array_reader)


def read_batch_positions(sim: MethodSimulation, state: MethodState) -> IntArray | None:
    """Return how many batches each client has consumed in all rounds so far, [K].

    The server stores these positions, as `rounds/cohorts/cohort.py` does for strategies. They count
    only the batches of the sequence, whereas the ledger also counts other steps. Return None with
    `batch_order=round`, where each round draws its batches independently.
    """
    if sim.batch_order == "round":
        return None
    protocol_state = read_internal_state(state.server, sim.device)
    return protocol_state[-1] if protocol_state else np.zeros(len(sim.clients), np.int64)
