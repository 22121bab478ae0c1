"""Give a user's option precedence over a built-in option of the same name."""

from collections.abc import Sequence
from copy import copy
from typing import Any, Self

from hydra._internal.config_repository import ConfigRepository
from hydra.core.object_type import ObjectType
from omegaconf import OmegaConf

from fedlocal.config.dotted_strategy import parse_strategy_import_path
from fedlocal.config.yaml_files import to_fedlocal_config_source
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)

# Providers of Hydra's files and ours; all others are the user's.
BUILTIN_PROVIDERS = ("hydra", "main", "schema")
CONF = "pkg://fedlocal.conf"


class UserFirstRepository(ConfigRepository):
    """A Hydra config repository that prefers a user's YAML file to a built-in namesake.

    Attributes:
        overrides: The parsed overrides of the composition.
    """

    overrides: Sequence[Any] = ()

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """Return a copy that shares the sources, one of which holds all of Hydra's store.

        Hydra copies the repository for each composition, and for each group that `--help` lists.
        It replaces the sources of a copy, and never changes them.
        """
        return copy(self)

    def initialize_sources(self, config_search_path: Any) -> None:
        """Create the sources of the search path, using fedlocal's YAML readers."""
        super().initialize_sources(config_search_path)
        self.sources = [*map(to_fedlocal_config_source, self.sources)]

    def load_config(self, config_path: str) -> Any:
        """Load a config file, or create the option for a path strategy/module.Name."""
        if (target := parse_strategy_import_path(config_path)) and not super().config_exists(
            config_path
        ):
            return self._create_option(target)
        return super().load_config(config_path)

    def config_exists(self, config_path: str) -> bool:
        """Return whether a config file exists, or the path has the form strategy/module.Name."""
        return (
            super().config_exists(config_path)
            or parse_strategy_import_path(config_path) is not None
        )

    def _create_option(self, target: str) -> Any:
        """Return fedlocal's option `strategy=own` with this `_target_`."""
        builtin_source = next(source for source in self.sources if source.full_path() == CONF)
        loaded = builtin_source.load_config("strategy/own")
        loaded.config = OmegaConf.merge(loaded.config, {"_target_": target})
        loaded.defaults_list = []
        return loaded

    def _find_object_source(self, config_path: str, object_type: ObjectType | None) -> Any:
        first = super()._find_object_source(config_path, object_type)
        is_option = object_type == ObjectType.CONFIG and "/" in config_path
        if not is_option or first is None or first.full_path() != CONF:
            return first
        for source in self.sources:
            if source.provider not in BUILTIN_PROVIDERS and source.is_config(config_path):
                group, _, name = config_path.rpartition("/")
                log_warning_once(
                    log, f"{group}={name} is {source.path}/{config_path}.yaml, not fedlocal's"
                )
                return source
        return first
