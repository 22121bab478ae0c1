"""Build the overrides that the server sends to its nodes."""

import json
import re
import shlex
from pathlib import Path

from fedlocal.config.aliases import respell_files_and_overrides
from fedlocal.config.compose import compose
from fedlocal.utils.files.reading import read_json
from fedlocal.utils.spelling import ALIAS_PATTERN

PREPROCESSING_PREFIX = "dataset.preparation="
_SERVER_OVERRIDE = re.compile(r"[+~]*(tracking|callbacks)([./=]|$)")


def resolve_override_aliases(overrides: str) -> str:
    """Replace key aliases in a string of Hydra overrides by the canonical config keys.

    Sites check the settings that they allow by their canonical keys.
    """
    if not ALIAS_PATTERN.search(overrides):
        return overrides
    original = shlex.split(overrides)
    resolved = respell_files_and_overrides(compose(overrides).cfg, [], original)
    return overrides if resolved == original else shlex.join(resolved)


def drop_server_overrides(overrides: str) -> str:
    """Return the overrides for sites: without those that act on the server alone."""
    original = shlex.split(overrides)
    kept = [one for one in original if not _SERVER_OVERRIDE.match(one)]
    return overrides if kept == original else shlex.join(kept)


def inline_preprocessing_file(overrides: str) -> str:
    """Append a Hydra override that holds the content of the `dataset.preparation` file.

    That JSON file describes a table's preprocessing, and nodes with local data do not have it. The
    overrides are returned unchanged if they name no such file, or if the nodes have no local data:
    such nodes read all files at the same paths as the server.
    """
    if PREPROCESSING_PREFIX not in overrides:
        return overrides
    dataset = compose(overrides).cfg.dataset
    source = dataset.preparation
    if "own" not in dataset or source is None or source.lstrip().startswith("{"):
        return overrides
    text = json.dumps(read_json(Path(source).expanduser()))
    # JSON may write any character by its code, and Hydra has other uses for these.
    for character, code in (("\\\\", "5c"), ('\\"', "22"), ("'", "27"), ("$", "24")):
        text = text.replace(character, f"\\u00{code}")
    return " ".join([overrides, shlex.quote(f"{PREPROCESSING_PREFIX}'{text}'")])
