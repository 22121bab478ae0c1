"""Migrate the states of a `Method` and of `synchronize`.

A `Method`'s state has a format number of its own, because a checkpoint or a node's file keeps it
unchanged until its client trains again.
"""

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from fedlocal.migrations.names import translate_tuple_name

Graph = dict[str, Any]
# Returns the JSON description of a container's class, such as ["Counter"].
DescribeContainer = Callable[[Any], list[Any] | None]

# Marks a graph that `fit_method_state` has yet to complete.
_IS_UNFITTED = "is unfitted"
# In format 5, the packed form of the state, which takes the place of the graph's nodes.
_PACKED_STATE = "packed state"
# The classes that a correction with a stated drift rate had up to 0.10, and its class now.
_DAMPED = {
    "_DampedDriftCorrection": "DriftCorrection",
    "_DampedVariates": "ControlVariates",
    "_DampedVariatesAfterStep": "VariatesAfterStep",
    "_DampedWeightedVariates": "WeightedControlVariates",
}


def parse_method_state(text: str) -> Graph:
    """Return the JSON of a `Method`'s stored state as the content for `upgrade`."""
    parsed = json.loads(text)
    if isinstance(parsed, dict):
        return parsed
    # Format 5 is a packed list: the state, followed by the content of each of the setup's objects.
    state, *objects = parsed[1]
    return {"format": 5, _PACKED_STATE: state, "objects": objects}


def _translate_tuple_names(value: Any) -> Any:
    match value:
        case ["namedtuple", str(name), list(fields)]:
            return ["namedtuple", translate_tuple_name(name), fields]
        case list():
            return [*map(_translate_tuple_names, value)]
        case dict():
            return {key: _translate_tuple_names(item) for key, item in value.items()}
    return value


def fit_method_state(
    graph: Graph,
    objects: list[Any],
    paths: Mapping[int, str],
    is_quantized: Callable[[Any], bool],
    describe_container: DescribeContainer,
) -> Graph:
    """Return an upgraded state after the steps that need the objects of the setup hook.

    Args:
        graph: The result of `upgrade`.
        objects: The modules, optimizers, schedulers and trained tensors of the setup hook.
        paths: The path of each of them, by its `id()`.
        is_quantized: Returns whether a parameter is quantized.
        describe_container: Describes the class of a container.
    """
    from torch import nn

    # The caller refuses the state of another setup hook.
    if _IS_UNFITTED not in graph or len(graph["objects"]) != len(objects):
        return graph
    if _PACKED_STATE in graph:
        graph = _build_graph(graph, objects, paths, describe_container)
    contents = [*graph["objects"]]
    for index, module in enumerate(objects):
        if isinstance(module, nn.Module):
            quantized = {name for name, one in module.named_parameters() if is_quantized(one)}
            contents[index] = _migrate_module_values(contents[index], quantized)
    return graph | {"objects": contents}


def _migrate_module_values(packed: list[Any], quantized: set[str]) -> list[Any]:
    """Drop the quantized parameters, which were stored up to 0.7, and add a key that 0.6 lacks."""
    values = {"not persistent": ["list", []]} | dict(packed[1])
    for key in ("tensors", "trained"):
        values[key] = ["dict", [entry for entry in values[key][1] if entry[0] not in quantized]]
    return ["dict", [*values.items()]]


def _build_graph(
    stored: Graph,
    objects: list[Any],
    paths: Mapping[int, str],
    describe_container: DescribeContainer,
) -> Graph:
    """Return a state of format 5 as a graph, whose optimizers are loaded by `load_state_dict`."""
    from torch import Tensor, nn

    nodes = list[dict[str, Any]]()

    def add(packed: Any, like: Any = None) -> Any:
        """Add a packed value. Format 5 omits the classes of dicts, which `like` supplies."""
        match packed:
            case ["object", index]:
                node = {"kind": "reference", "path": paths[id(objects[index])]}
            case ["dict", entries]:
                like = like if isinstance(like, dict) else {}
                items = [add(item, like.get(key)) for key, item in entries]
                keys = [key for key, _ in entries]
                form = describe_container(like)
                node = {"kind": "items", "form": form, "keys": keys, "items": items}
            case ["list" | "tuple" as kind, parts]:
                is_alike = isinstance(like, list) and len(like) == len(parts)
                items = [*map(add, parts, like if is_alike else [None] * len(parts), strict=True)]
                node = {"kind": "items", "form": [kind], "items": items}
            case list():
                node = {"kind": "tensor", "data": packed}
            case _:
                return packed
        nodes.append(node)
        return [len(nodes) - 1]

    empty = add(["dict", []])
    return {
        "nodes": nodes,
        "state": add(stored[_PACKED_STATE]),
        "objects": [
            packed if isinstance(one, nn.Module | Tensor) else add(packed, one.state_dict())
            for one, packed in zip(objects, stored["objects"], strict=True)
        ],
        "extras": [[empty, empty] for one in objects if isinstance(one, nn.Module)],
        "roots": [],
        "added": {},
    }


def _migrate_synchronized_settings(state: dict[str, Any]) -> dict[str, Any]:
    """Describe the components by their present classes, and without the fields that are None."""
    settings = dict(state["settings"])
    for key in (key for key in settings if key.startswith("the strategy's ")):
        text = re.sub(r"\w+=None, |(, )?\w+=None\b", "", settings[key])
        settings[key] = re.sub(r"\b_Damped\w+", lambda name: _DAMPED.get(name[0], name[0]), text)
    return state | {"settings": settings}


STEPS = (
    ("method_state", 8, lambda graph: _translate_tuple_names(graph) | {_IS_UNFITTED: True}),
    # `synchronize` counted its formats separately: 0.9 wrote format 1, and 0.10 format 2.
    ("synchronize", 2, lambda state: state | {"optimizers": [state["optimizer"]]}),
    ("synchronize", 8, _migrate_synchronized_settings),
)
