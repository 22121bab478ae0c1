"""Give each job the data of a fresh, seeded import and one call of the user's function."""

import gc
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from threading import RLock
from typing import Any

# Its first import draws from Python's generator. A data function that imports scikit-learn would
# cause that draw, but only in the first job of a process.
import rich.style  # noqa: F401
from omegaconf import DictConfig, OmegaConf

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.custom import capture_global_seed_calls, load_with_seeded_transforms
from fedlocal.settings.named_clients import temporary_default_client_count
from fedlocal.settings.targets import list_targets, locate_target
from fedlocal.settings.user_modules import (
    get_import_rng_states,
    has_new_third_party_module,
    list_library_modules,
    restore_independent_modules,
    restore_modules,
    track_imports,
    unload_user_modules,
)
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import (
    get_changed_rng_states,
    get_global_rng_states,
    set_global_rng_states,
    use_global_seed,
)

log = get_logger(__name__)

# Returns the function with its arguments, and `as_dataset` for its result.
Binder = Callable[[], tuple[Callable[[], Any], Callable[..., Dataset]]]
# Threads share the modules and the generators.
_LOCK = RLock()


class DataFunction:
    """A wrapper that imports and calls a user's dataset loader reproducibly, for one job.

    It imports the data's modules anew with seeded global random generators, so that the data do not
    depend on earlier jobs in the process. Create it before the job's other components, so that all
    of them come from the same import.
    """

    def __init__(self, cfg: DictConfig) -> None:
        """Import the modules of the dataset's function."""
        self._cfg = cfg
        self._target = str(cfg.dataset._target_)
        self._has_replaced_modules = False
        with temporary_default_client_count(cfg):
            seed = self._choose_seed()
        # The states after an import that no call has used yet, by its seed.
        self._imported = {seed: self._import_modules(seed)}

    def load(self, bind: Binder) -> Dataset:
        """Call the user's function with seeded global generators, and return its dataset."""
        seed = self._choose_seed()
        run_seed = self._cfg.get("seed", 0) % (1 << 32)
        states = self._imported.get(seed) or self._import_modules(seed)
        self._imported.clear()
        if self._has_replaced_modules:
            # A module's functions and globals form cycles, which may hold an earlier job's data.
            gc.collect()
        with _use_global_rng_states(states), track_imports(self._target, is_import=False):
            return load_with_seeded_transforms(*bind(), run_seed)

    def _choose_seed(self) -> int:
        """Return the 32-bit seed for the import: `dataset.seed`, or 0."""
        seed = self._cfg.dataset.get("seed")
        # A function that takes `seed` may give it any type.
        return seed % (1 << 32) if isinstance(seed, int) else 0

    def _import_modules(self, seed: int) -> dict[str, Any]:
        """Run the data's files anew under a seed; return the generators' states afterwards."""
        with _LOCK, use_global_seed(seed):
            start = get_global_rng_states()
        libraries = list_library_modules()
        with _use_global_rng_states(start):
            if failure := self._reload(start):
                log.warning(
                    "%s; the job uses the earlier import, with whatever earlier jobs have changed"
                    " in it. Let the file run more than once in a process",
                    failure.replace("cannot be imported", "cannot be imported again"),
                )
            elif get_changed_rng_states(start) and has_new_third_party_module(libraries):
                # The first import of a library may draw numbers, which later jobs would not.
                self._reload(start)
            return get_global_rng_states()

    def _reload(self, rng_states: Mapping[str, Any]) -> str:
        """Import the data's modules again, starting from the given global generator states.

        Returns:
            "" on success; the error message if the job must fall back on the earlier import.
        """
        unloaded = unload_user_modules(self._target)
        set_global_rng_states(rng_states)
        try:
            locate_target("dataset", self._target)
        except ValueError as error:
            restore_modules(unloaded)
            if not any(self._target.startswith(f"{name}.") for name in unloaded):
                raise
            locate_target("dataset", self._target)
            set_global_rng_states({**rng_states, **get_import_rng_states(self._target)})
            return str(error)
        settings: Any = OmegaConf.to_container(self._cfg)
        splitting = [settings["dataset"], settings.get("partition")]
        restore_independent_modules(unloaded, [*list_targets(splitting)])
        self._has_replaced_modules |= bool(unloaded)
        return ""


@contextmanager
def _use_global_rng_states(states: Mapping[str, Any]) -> Iterator[None]:
    """Run a block with the global random generators set to `states`, given by generator name.

    Afterwards, a generator that the block neither seeded nor drew from gets its previous state
    back. The others stay as the block left them, since a user's model may rely on a seed that the
    user's data module has set.
    """
    with _LOCK, capture_global_seed_calls() as seeded:
        before = get_global_rng_states()
        set_global_rng_states(states)
        try:
            yield
        finally:
            used = {*seeded, *get_changed_rng_states(states)}
            set_global_rng_states({name: before[name] for name in before.keys() - used})
