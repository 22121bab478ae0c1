"""Store fedlocal's conf/ when a sweep begins, and compose the sweep's jobs from that copy."""

import sys
from pathlib import Path
from typing import Any

from hydra.core.global_hydra import GlobalHydra
from hydra.experimental.callback import Callback
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.cli.failures import report_user_error
from fedlocal.config.arguments import quote_for_hydra
from fedlocal.config.stored_conf import STORED_CONF_PREFIX, save_config_snapshot
from fedlocal.utils.run_layout import STORED_CONF


class SweepConf(Callback):
    """Hydra callback that saves a snapshot of fedlocal's conf/ in a sweep's folder.

    All jobs are composed from the snapshot, so later changes in conf/ do not affect the sweep.
    """

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Copy conf/ into the sweep's folder once, and point all jobs' overrides to the copy."""
        try:
            path = Path(config.hydra.sweep.dir, STORED_CONF).absolute()
            if not path.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                save_config_snapshot(path)
            given: Any = OmegaConf.to_container(config.hydra.overrides.hydra, resolve=False)
            if not any(one.startswith(STORED_CONF_PREFIX) for one in given):
                config.hydra.overrides.hydra.append(STORED_CONF_PREFIX + quote_for_hydra(path))
            _reload_sweep_config(config)
        except Exception as error:
            # Hydra would only warn, and start the jobs.
            sys.exit(report_user_error(error))


def _reload_sweep_config(config: DictConfig) -> None:
    """Reload a sweep's settings from the snapshot of conf/ that was saved when it began.

    This replaces, in `config` itself, the swept values (`hydra.sweeper.params`) and all settings
    outside `hydra`.
    """
    overrides: Any = OmegaConf.to_container(config.hydra.overrides, resolve=False)
    loader = GlobalHydra.instance().config_loader()
    stored: Any = OmegaConf.to_container(
        loader.load_configuration(
            config.hydra.job.config_name,
            [*overrides["task"], *overrides["hydra"]],
            RunMode.MULTIRUN,
        )
    )
    if "params" in (sweeper := stored.pop("hydra")["sweeper"]):
        config.hydra.sweeper.params = sweeper["params"]
    with open_dict(config):
        for key in config.keys() - {"hydra"}:
            del config[key]
        config.update(stored)
