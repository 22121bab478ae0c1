"""Add fedlocal's loader, resolvers, launchers and sweeper to Hydra, whose state is global.

No import adds them. The command adds them to its process; other code borrows Hydra while it
composes, because its caller may be another Hydra application.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock
from typing import Any

import hydra._internal.hydra
from hydra import initialize_config_module
from hydra.core.config_store import ConfigStore
from hydra.core.global_hydra import GlobalHydra
from hydra.core.plugins import Plugins
from hydra.core.singleton import Singleton
from hydra.core.utils import JobRuntime
from hydra.version import VersionBase
from omegaconf.basecontainer import BaseContainer

from fedlocal.config.loader import Loader
from fedlocal.config.resolvers import RESOLVERS, register_resolvers

# The module in which Hydra creates its loader.
_HYDRA: Any = hydra._internal.hydra
# The options that select the classes in hydra_plugins/, by their group in `hydra/`.
_OPTIONS: dict[str, dict[str, dict[str, Any]]] = {
    "sweeper": {
        "grid": {
            "_target_": "hydra_plugins.fedlocal_sweeps.GridSweeper",
            "max_batch_size": None,
            "params": None,
        }
    },
    "launcher": {
        "local": {"_target_": "hydra_plugins.fedlocal_sweeps.LocalLauncher", "n_jobs": 1},
        "stacked": {
            "_target_": "hydra_plugins.fedlocal_stacked.StackedLauncher",
            "jobs_at_once": 32,
            "n_jobs": 1,
        },
    },
}
# The singletons that Hydra's initialization changes.
_SINGLETONS = (GlobalHydra, JobRuntime, VersionBase)
_LOCK = RLock()


def extend_hydra() -> None:
    """Install fedlocal's config loader, resolvers, launchers and sweeper in Hydra, process-wide."""
    _HYDRA.ConfigLoaderImpl = Loader
    register_resolvers()
    for group, options in _OPTIONS.items():
        for name, node in options.items():
            ConfigStore.instance().store(name, node, f"hydra/{group}", provider="fedlocal")


@contextmanager
def initialize_hydra_temporarily() -> Iterator[Any]:
    """Initialize Hydra for fedlocal within a block, and yield Hydra's config loader.

    Hydra's global state is restored afterwards, since the caller may be another Hydra application.
    """
    with _LOCK:
        # What other plugins register when Hydra discovers them must stay.
        Plugins.instance()
        singletons: dict[type, Any] = Singleton._instances
        resolvers = BaseContainer._resolvers
        groups = ConfigStore.instance().repo["hydra"]
        saved_loader = _HYDRA.ConfigLoaderImpl
        saved_resolvers = dict(resolvers)
        saved_groups = {group: dict(groups[group]) for group in _OPTIONS}
        saved_singletons = {one: singletons.pop(one) for one in _SINGLETONS if one in singletons}
        try:
            extend_hydra()
            with initialize_config_module(version_base="1.3", config_module="fedlocal.conf"):
                yield GlobalHydra.instance().config_loader()
        finally:
            _HYDRA.ConfigLoaderImpl = saved_loader
            groups.update(saved_groups)
            for name in RESOLVERS:
                resolvers.pop(name, None)
            resolvers.update(saved_resolvers)
            for one in _SINGLETONS:
                singletons.pop(one, None)
            singletons.update(saved_singletons)
