"""Recognize an experiment file that was written for the network of a recipe in release 0.4."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.utils.published import PUBLISHED

# For each repaired recipe: a setting of its present network, and the layers that only its earlier
# network has.
_LEGACY_LAYERS = {
    "pfl_cifar10": (("variant", "pfl"), re.compile(r"[39](\.|$)")),
    "fl_simulator_cifar10": (("name", "resnet18"), re.compile(r"\d")),
}


def find_legacy_layer(cfg: DictConfig) -> str | None:
    """Return a configured layer name that exists only in an experiment's old network; or None.

    Two built-in experiments changed their networks after release 0.4. A user's file that extends
    one of them needs the old network if its frozen layers, personalized layers or initial weights
    have such a name.
    """
    recipe = OmegaConf.select(cfg, f"{PUBLISHED}.recipe", throw_on_resolution_failure=False)
    if recipe not in [*_LEGACY_LAYERS] or cfg.hydra.runtime.choices.get("experiment") == recipe:
        return None
    (key, value), earlier = _LEGACY_LAYERS[recipe]
    model: Any = OmegaConf.to_container(cfg.model, resolve=False)
    if model.get(key) != value:
        return None
    lists = (
        model.get("frozen"),
        model.get("personal"),
        _read_tensor_names(model.get("initial_weights")),
    )
    names = (str(name) for one in lists for name in (one if isinstance(one, list) else [one]))
    return next(filter(earlier.match, names), None)


def _read_tensor_names(path: Any) -> list[str]:
    """Return the tensor names in a safetensors file; [] if `path` is no readable file of that kind.

    An unreadable file is reported later, when the run loads the weights.
    """
    from safetensors import SafetensorError, safe_open

    if isinstance(path, str) and Path(path).is_file():
        with suppress(OSError, SafetensorError), safe_open(path, "numpy") as file:
            return [*file.keys()]
    return []
