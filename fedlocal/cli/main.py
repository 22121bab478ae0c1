"""The `fedlocal` command: a Hydra app around `hydra_job.py`."""

import logging
import os
import shlex
import sys
from contextlib import ExitStack

import hydra
from hydra.core.hydra_config import HydraConfig
from hydra.errors import HydraException
from omegaconf import DictConfig
from omegaconf.errors import OmegaConfBaseException
from yaml import YAMLError

from fedlocal.cli.failures import (
    exit_codes,
    is_unreported_failure,
    refuse,
    remove_unused,
    tell,
)
from fedlocal.cli.hydra_job import add_import_path, attempt
from fedlocal.cli.lazy_help import lazy_help_allowed
from fedlocal.cli.ranks import resume_on_ranks
from fedlocal.cli.restarts import note_folder, with_former_folder
from fedlocal.cli.teardown import skip_teardown
from fedlocal.cli.tracebacks import shorten_warnings
from fedlocal.config.arguments import (
    check_spelling,
    digits_as_text,
    keys_of_each_job,
    with_limit,
    with_sweep,
)
from fedlocal.config.early_warnings import COMMAND_WARNINGS
from fedlocal.config.errors import ConfigError
from fedlocal.config.hydra_state import extend_hydra
from fedlocal.config.search import use_goal_direction
from fedlocal.jobs.legacy_recipes import with_legacy_recipes
from fedlocal.report.sweep import SweepReport, show_failed
from fedlocal.utils.interrupt import Interrupted
from fedlocal.utils.launchers import count_ranks, get_rank
from fedlocal.utils.outputs import NOTICES, keep_outputs
from fedlocal.utils.run_layout import FAILED
from fedlocal.utils.run_warnings import collect_warnings

# Errors before a job starts, which the user can fix.
REFUSED = (HydraException, OmegaConfBaseException, YAMLError, ConfigError, ValueError, OSError)

# Logger of the sweeper for Optuna.
SEARCH = "hydra_plugins.hydra_optuna_sweeper._impl"


def main() -> None:
    """Run the command; exit with code 2 and one line for user errors, 1 and a traceback for bugs.

    The traceback of an exception in the user's code has only the user's frames. A single run that
    diverges ends with code 1 and one line.
    In a sweep the other jobs continue; the code of a bug takes precedence.
    """
    keep_outputs()
    extend_hydra()
    codes, typed = [0], sys.argv[1:]
    SweepReport.folder = None
    COMMAND_WARNINGS.clear()
    logging.getLogger(SEARCH).addFilter(is_unreported_failure)

    @hydra.main(version_base="1.3", config_path="pkg://fedlocal.conf", config_name="config")
    def app(cfg: DictConfig) -> float | None:
        if not get_rank():
            note_folder(typed, HydraConfig.get().runtime.output_dir)
        return attempt(cfg, codes, inherited=COMMAND_WARNINGS)()

    # Otherwise Hydra prints an abridged traceback and exits with 1.
    os.environ["HYDRA_FULL_ERROR"] = "1"
    ranks = ExitStack()
    try:
        add_import_path(os.getcwd())
        check_spelling(sys.argv[1:])
        given = [digits_as_text(one) for one in ranks.enter_context(resume_on_ranks(typed))]
        with collect_warnings(COMMAND_WARNINGS):
            arguments = keys_of_each_job(with_limit(with_sweep(with_legacy_recipes(given))))
        use_goal_direction()
        if count_ranks() > 1 and {"-m", "--multirun"} & {*arguments}:
            raise ConfigError("torchrun runs one job; start it once for each job of a sweep")
        if get_rank():
            arguments += ["hydra.run.dir=.", "hydra.output_subdir=null"]
        else:
            with collect_warnings(COMMAND_WARNINGS):
                arguments = with_former_folder(typed, arguments)
        # Hydra's parser accepts a flag only before or after all overrides.
        sys.argv[1:] = sorted(arguments, key=lambda given: given not in ("-m", "--multirun"))
        with NOTICES.once_each(), lazy_help_allowed(), shorten_warnings():
            app()
    except REFUSED as error:
        codes.append(refuse(error))
    except Interrupted as stop:
        place = SweepReport.folder or stop.folder
        if not get_rank():
            tell(f"interrupted {stop}; resume with fedlocal {shlex.quote(f'resume={place}')}")
        sys.exit(stop.code)
    except KeyboardInterrupt:
        tell("interrupted")
        sys.exit(130)
    finally:
        ranks.close()
        if SweepReport.folder is not None:
            if SweepReport.untold:
                show_failed(SweepReport.folder / FAILED)
            codes += exit_codes(SweepReport.folder)
            remove_unused(SweepReport.folder)
    if any(codes):
        sys.exit(min(code for code in codes if code))
    skip_teardown()
