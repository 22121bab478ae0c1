"""Resume runs and sweeps with the original version of an experiment recipe corrected in 0.5."""

from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from hydra.types import RunMode

from fedlocal._compat.recipes_v4 import (
    LEGACY_RECIPES_OVERRIDE,
    is_experiment_override,
    is_legacy_experiment_override,
    to_legacy_experiment_override,
    to_legacy_experiment_path,
)
from fedlocal.config.arguments import quote_for_hydra
from fedlocal.config.hydra_state import initialize_hydra_temporarily
from fedlocal.config.per_strategy import drop_per_strategy_overrides
from fedlocal.jobs.provenance import Origin, load_origin
from fedlocal.utils.escaping import is_number
from fedlocal.utils.formats import parse_major_minor
from fedlocal.utils.run_layout import ORIGIN
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_OUTPUT_DIR_PREFIXES = ("hydra.run.dir=", "hydra.sweep.dir=")
# The version that repaired the recipes.
_REPAIRED_IN = (0, 5)


def substitute_legacy_recipes(arguments: Sequence[str], *output_folders: Path) -> list[str]:
    """Rewrite command-line arguments so that an old run resumes with its original recipe.

    A recipe is a built-in experiment config. Version 0.5 corrected some recipes and kept their
    legacy versions, which are selected, with a warning, if the runs in an output folder began with
    them. The arguments may name the recipe, or a user's config file that extends it.

    Args:
        arguments: The arguments of a command.
        output_folders: Output folders in addition to those that the arguments name.
    """
    updated = [*arguments]
    folder_overrides = OverridesParser.create().parse_overrides(
        [x for x in updated if x.startswith(_OUTPUT_DIR_PREFIXES)]
    )
    for folder in (*output_folders, *(Path(str(one.value())) for one in folder_overrides)):
        if (origin := next(_read_provenance_records(folder), None)) is None:
            continue
        legacy = [*map(to_legacy_experiment_override, updated)]
        if legacy != updated and any(map(_has_legacy_recipe, _read_provenance_records(folder))):
            updated = legacy
            chosen = " ".join(filter(is_experiment_override, updated))
            log.warning("%s continues with %s, the recipe that it began with", folder, chosen)
        first_release = parse_major_minor(origin.versions["fedlocal"])
        is_earlier = LEGACY_RECIPES_OVERRIDE in origin.overrides or first_release < _REPAIRED_IN
        if is_earlier and (recipes := " and ".join(sorted({*_find_legacy_recipe_names(updated)}))):
            log.warning("%s continues with %s, the recipe that it began with", folder, recipes)
            updated = _insert_override(updated, LEGACY_RECIPES_OVERRIDE)
    return updated


def _read_provenance_records(folder: Path) -> Iterator[Origin]:
    """Yield the stored settings and versions (origin.json) of each run in a folder.

    This covers the folder itself and its direct subfolders, which hold the jobs of a sweep. Damaged
    files are skipped silently, since each run reports its own.
    """
    for path in (*folder.glob(ORIGIN), *sorted(folder.glob(f"*/{ORIGIN}"))):
        # A run reports its own damaged file.
        with suppress(ValueError):
            yield load_origin(path.parent)


def _has_legacy_recipe(origin: Origin) -> bool:
    """Return whether a stored run selected the pre-0.5 version of a built-in experiment config."""
    return any(map(is_legacy_experiment_override, origin.overrides))


def _insert_override(arguments: list[str], override: str) -> list[str]:
    """Return command-line arguments with `override` after the last "key=value", unless present.

    It is not simply appended, because Hydra accepts no flag between two overrides.
    """
    if override in arguments:
        return arguments
    positions = [
        index for index, one in enumerate(arguments) if "=" in one and not one.startswith("-")
    ]
    end = positions[-1] + 1 if positions else 0
    return [*arguments[:end], override, *arguments[end:]]


def _find_legacy_recipe_names(arguments: Sequence[str]) -> Iterator[str]:
    """Find the experiment configs that a command uses and that version 0.5 has corrected.

    For each, yield the name under which its uncorrected version is kept. Configs that are included
    through Hydra's defaults lists count too. Invalid arguments end the search silently.
    """
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config-dir", "-cd")
    parser.add_argument("--config-name", "-cn", default="config")
    flags, others = parser.parse_known_args(arguments)
    overrides = drop_per_strategy_overrides(
        [one for one in others if "=" in one and not one.startswith("-")]
    )
    if flags.config_dir:
        overrides.append(f"hydra.searchpath=[{quote_for_hydra(Path(flags.config_dir).absolute())}]")
    # Composing reports invalid arguments.
    with initialize_hydra_temporarily() as loader, suppress(HydraException, ValueError):
        for job in _expand_group_sweeps(overrides, loader):
            defaults_list = loader.compute_defaults_list(flags.config_name, job, RunMode.MULTIRUN)
            for entry in defaults_list.defaults:
                if (legacy := to_legacy_experiment_path(entry.config_path)) != entry.config_path:
                    yield legacy.removeprefix("experiment/")


def _expand_group_sweeps(overrides: list[str], config_loader: Any) -> Iterator[list[str]]:
    """Yield lists of overrides that together select every config group option of a sweep.

    The first list has only the overrides that are not swept. Each further list adds one swept
    option, such as `model=a` of `model=a,b`. `config_loader` is Hydra's config loader.
    """
    parsed = OverridesParser.create(config_loader).parse_overrides(overrides)
    fixed = [
        text for text, one in zip(overrides, parsed, strict=True) if not one.is_sweep_override()
    ]
    yield fixed
    for one in parsed:
        if one.is_choice_sweep() and "." not in one.key_or_group:
            for value in one.sweep_string_iterator():
                if not is_number(value):
                    yield [*fixed, f"{one.get_key_element()}={value}"]
