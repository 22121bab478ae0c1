"""Add fedlocal's files and resolvers to Hydra, whose state is global.

No import adds them. The command adds them to its process; other code borrows Hydra while it
composes, because its caller may be another Hydra application.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock
from typing import Any

from hydra import initialize_config_module
from hydra.core.config_loader import ConfigLoader
from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig
from hydra.core.plugins import Plugins
from hydra.core.singleton import Singleton
from hydra.core.utils import JobRuntime
from hydra.version import VersionBase
from omegaconf import DictConfig, OmegaConf
from omegaconf.basecontainer import BaseContainer

from fedlocal.config.option_files import OptionSource
from fedlocal.config.resolvers import RESOLVERS, register_resolvers

# The singletons that Hydra's initialization changes.
_SINGLETONS = (GlobalHydra, JobRuntime, VersionBase)
_LOCK = RLock()


def extend_hydra() -> None:
    """Register fedlocal's source of files and its resolvers, process-wide."""
    Plugins.instance().register(OptionSource)
    register_resolvers()


@contextmanager
def initialize_hydra_temporarily() -> Iterator[ConfigLoader]:
    """Initialize Hydra for fedlocal within a block, and yield Hydra's config loader."""
    with _LOCK:
        # What other plugins register when Hydra discovers them must stay.
        Plugins.instance()
        singletons: dict[type, Any] = Singleton._instances
        resolvers = BaseContainer._resolvers
        saved_resolvers = dict(resolvers)
        saved_singletons = {one: singletons.pop(one) for one in _SINGLETONS if one in singletons}
        try:
            with initialize_config_module("fedlocal.conf", "fedlocal", version_base="1.3"):
                yield GlobalHydra.instance().config_loader()
        finally:
            for name in RESOLVERS:
                resolvers.pop(name, None)
            resolvers.update(saved_resolvers)
            for one in _SINGLETONS:
                singletons.pop(one, None)
            singletons.update(saved_singletons)


@contextmanager
def imitate_job(cfg: DictConfig) -> Iterator[None]:
    """Resolve `${hydra:...}` as in the job of a configuration, if that has Hydra's own part."""
    hydra: Any = HydraConfig.instance()
    previous = hydra.cfg
    if "hydra" in cfg.keys() and "${hydra:" in str(OmegaConf.to_container(cfg)):
        hydra.cfg = OmegaConf.masked_copy(cfg, ["hydra"])
    try:
        yield
    finally:
        hydra.cfg = previous
