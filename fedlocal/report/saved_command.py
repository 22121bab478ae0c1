"""The command that repeats a run, from the records that Hydra has saved in its folder."""

from pathlib import Path

from fedlocal.report.runs import read_hydra_yaml
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.overrides import drop_transient_overrides, read_search_path
from fedlocal.utils.files.run_layout import HYDRA_RECORDS
from fedlocal.utils.machine.systems import quote_argument


def refuse_saved_config(place: str) -> None:
    """Raise ConfigError, with the command that repeats the run, if `place` is a run's record.

    `place` is given as a folder of config files. The saved config.yaml would not be read, so the
    command would train the defaults.
    """
    path = Path(place)
    # The run's folder, its records, or one of their files.
    for folder in (path, *(one.parent for one in (path, path.parent) if one.name == HYDRA_RECORDS)):
        if (overrides := read_hydra_yaml(folder, "overrides")) is not None:
            record = read_hydra_yaml(folder, "hydra")
            arguments = drop_transient_overrides(overrides)
            arguments += read_search_path(record["hydra"]) if record else []
            raise ConfigError(
                f"{place} holds a run's saved configuration, which fedlocal does not read as input;"
                f" to repeat the run, give its overrides: fedlocal"
                f" {' '.join(map(quote_argument, arguments))}".rstrip()
            )
