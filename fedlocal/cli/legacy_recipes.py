"""Continue a run or sweep with the version of a repaired recipe that it began with."""

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from hydra.core.override_parser.overrides_parser import OverridesParser

from fedlocal._compat.recipes_v4 import as_legacy, is_experiment
from fedlocal.cli.provenance import FILE, load_origin

log = logging.getLogger(__name__)

_FOLDERS = ("hydra.run.dir=", "hydra.sweep.dir=")


def with_legacy_recipes(arguments: Sequence[str], *folders: Path) -> list[str]:
    """Select the earlier version of a recipe if the runs in the output folder began with it.

    Args:
        arguments: The arguments of a command.
        folders: Output folders in addition to those that the arguments name.
    """
    legacy = [*map(as_legacy, arguments)]
    if legacy == [*arguments]:
        return legacy
    named = OverridesParser.create().parse_overrides([x for x in legacy if x.startswith(_FOLDERS)])
    for folder in (*folders, *(Path(str(one.value())) for one in named)):
        if any("legacy/" in one for one in _experiments_in(folder)):
            chosen = " ".join(filter(is_experiment, legacy))
            log.warning("%s continues with %s, the recipe that it began with", folder, chosen)
            return legacy
    return [*arguments]


def _experiments_in(folder: Path) -> Iterator[str]:
    """Yield the experiment of the run in a folder, or of each job of a sweep."""
    for path in (*folder.glob(FILE), *folder.glob(f"*/{FILE}")):
        # A run reports its own damaged file.
        with suppress(ValueError):
            yield from filter(is_experiment, load_origin(path.parent).overrides)
