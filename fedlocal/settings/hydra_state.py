"""Add fedlocal's files and resolvers to Hydra, whose state is global.

No import adds them. The command adds them to its process; other code borrows Hydra while it
composes, because its caller may be another Hydra application. The resolvers do arithmetic and
compute defaults, as in `${div:2,${add:${K},2}}`.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from fractions import Fraction
from math import ceil, floor
from pathlib import Path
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
from omegaconf import DictConfig, ListConfig, OmegaConf
from omegaconf.basecontainer import BaseContainer

from fedlocal.settings.option_files import OptionSource, list_installed_files
from fedlocal.settings.search import choose_search_direction
from fedlocal.utils.files.run_layout import HYDRA_RECORDS, ORIGIN

# The singletons that Hydra's initialization changes.
_SINGLETONS = (GlobalHydra, JobRuntime, VersionBase)
_LOCK = RLock()

# Characters that are special in a path, in a shell or on Windows.
SPECIAL_CHARACTERS = re.compile(r"[^\w.-]+")
# Maximum length of a run's name within its folder name.
MAX_NAME_LENGTH = 80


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


def _format_folder_suffix(name: str | None) -> str:
    """Return a run's name as a safe suffix for its folder name; "" if the run has no name.

    >>> _format_folder_suffix("FedBN, 5 steps")
    '-FedBN_5_steps'
    """
    return f"-{SPECIAL_CHARACTERS.sub('_', str(name))[:MAX_NAME_LENGTH]}" if name else ""


def _choose_default_goal_metric(
    personal: Sequence[str] | None, buffers: str, clients: bool | None
) -> str | None:
    """Return `goal.metric` for `model.personal`, `model.buffers` and `evaluate.clients`.

    Evaluated clients with personal parts aim at their mean accuracy. None leaves the choice to the
    strategy.
    """
    is_personal = bool(personal) or buffers == "personal"
    return "client_accuracy_mean" if is_personal and clients else None


def _divide_exactly(a: float, b: float) -> Fraction:
    """Divide two numbers as they are written, so that 3 / 0.1 is 30.

    A divisor of 0 counts as 1, which leaves the error to the check of that setting.
    """
    return Fraction(str(a)) / (Fraction(str(b)) or 1)


def _format_group_options() -> str:
    """Return a line for each group with its options, for `--help`; experiments have a page."""
    options = dict[str, list[str]]()
    for group, _, name in (path.partition("/") for path in list_installed_files()):
        if name and "/" not in name and name != "own" and group != "experiment":
            options.setdefault(group, []).append(name)
    return "".join(f"{group}: {', '.join(names)}\n" for group, names in options.items())


RESOLVERS: dict[str, Callable[..., Any]] = {
    "mul": lambda a, b: a * b,
    "add": lambda a, b: a + b,
    "div": lambda a, b: a / b,
    "ceil_div": lambda a, b: ceil(_divide_exactly(a, b)),
    # The same, as a default that a run with a goal replaces.
    "default_interval": lambda rounds, count: -(-rounds // count),
    # The same, which a run also replaces if it cannot afford that many evaluations.
    "default_interval_by_cost": lambda rounds, count: -(-rounds // count),
    # A size of images that the run of the initial weights may replace.
    "default_size": lambda size: size,
    "floor_div": lambda a, b: floor(_divide_exactly(a, b)),
    "goal_metric": _choose_default_goal_metric,
    "group_options": _format_group_options,
    "needs_intercept": lambda loader: loader != "fedlocal.data.quadratic",
    "as_ending": _format_folder_suffix,
    "search_direction": choose_search_direction,
    # Hydra must not overwrite its records of a run that exists.
    "records_folder": lambda run: None if Path(run, ORIGIN).exists() else HYDRA_RECORDS,
}
_NAMESPACE = "fedlocal."
# The beginning of a call of one of them. An odd number of backslashes escapes it.
_CALL = re.compile(rf"(?<!\\)((?:\\\\)*\$\{{\s*)(?=(?:{'|'.join(RESOLVERS)})\s*:)")


def register_resolvers(namespace: str = "") -> None:
    """Register fedlocal's OmegaConf resolvers, such as `div`, with the name prefix `namespace`.

    Existing resolvers of the same names are replaced.
    """
    for name, resolver in RESOLVERS.items():
        OmegaConf.register_new_resolver(namespace + name, resolver, replace=True)


def qualify_resolvers(cfg: DictConfig) -> None:
    """Rewrite resolver calls in `cfg` in place, from `${div:...}` to `${fedlocal.div:...}`.

    OmegaConf looks up a resolver whenever a value is read, long after composition. The prefix
    avoids clashes with resolvers of the same name in the calling application.

    >>> cfg = OmegaConf.create({"a": [{"b": "${div:1,${add:1,3}}"}]})
    >>> qualify_resolvers(cfg)
    >>> cfg, cfg.a[0].b
    ({'a': [{'b': '${fedlocal.div:1,${fedlocal.add:1,3}}'}]}, 0.25)
    """

    def qualify(node: DictConfig | ListConfig, written: Any) -> None:
        for key, value in written.items() if isinstance(written, dict) else enumerate(written):
            if isinstance(value, dict | list):
                qualify(node[key], value)
            elif isinstance(value, str) and _CALL.search(value):
                node[key] = _CALL.sub(rf"\1{_NAMESPACE}", value)

    register_resolvers(_NAMESPACE)
    qualify(cfg, OmegaConf.to_container(cfg, resolve=False))
