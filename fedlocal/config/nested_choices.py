"""Compose without an experiment's choices inside an option that the user replaced.

For example, `partition=iid` has no place for `override /partition@partition.base: label_blocks`.
"""

import re
from collections.abc import Callable
from typing import Any, TypeVar

from hydra.errors import ConfigCompositionException

from fedlocal.config.user_options import UserFirstRepository

T = TypeVar("T")
# Hydra's message, with the experiment and the choice.
_UNUSED = re.compile(r"In 'experiment/(.+)': Could not override '(\w+@\w+(?:\.\w+)+)'")


class ChoiceRepository(UserFirstRepository):
    """A Hydra config repository that can skip entries in an experiment's defaults list.

    An experiment may choose an option inside another, such as `partition@partition.base`. If the
    user replaces the outer option, Hydra would fail on that nested choice.

    Attributes:
        dropped_choices: The omitted choices, each as GROUP@PACKAGE.
    """

    dropped_choices: tuple[str, ...] = ()

    def load_config(self, config_path: str) -> Any:
        """Load a config file; an experiment's defaults list loses the `dropped_choices`."""
        loaded = super().load_config(config_path)
        if loaded is not None and config_path.startswith("experiment/"):
            loaded.defaults_list = [
                one
                for one in loaded.defaults_list
                if format_choice_key(one) not in self.dropped_choices
            ]
        return loaded

    def drop_unused_choices(self, compose: Callable[[], T], check: Callable[[str], object]) -> T:
        """Return `compose()`, retrying without each nested choice that Hydra cannot apply.

        Args:
            compose: Composes from this repository.
            check: Composes the named experiment alone, so that its own mistakes stay errors.
        """
        before = self.dropped_choices
        try:
            return compose()
        except ConfigCompositionException as error:
            unused = _UNUSED.match(str(error))
            if unused is None or unused[2] in before:
                raise
        check(unused[1])
        self.dropped_choices = (*before, unused[2])
        try:
            return self.drop_unused_choices(compose, check)
        finally:
            self.dropped_choices = before


def format_choice_key(entry: Any) -> str:
    """Return the config group that an entry of a Hydra defaults list selects an option for.

    This is a name such as "model", or GROUP@PACKAGE if the option is nested in another, as in
    "partition@partition.base".
    """
    group = str(getattr(entry, "group", "")).lstrip("/")
    package = str(entry.package).removeprefix("_global_.")
    return f"{group}@{package}" if "." in package else group
