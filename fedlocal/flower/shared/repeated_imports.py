"""Notice when a file that an earlier job has imported cannot run again in the same process."""

import sys
from collections.abc import Callable, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType


class ImportWatcher(MetaPathFinder):
    """An import hook that reports the exceptions of some modules, even if the importer hides them.

    Attributes:
        names: The modules to watch.
    """

    def __init__(self, on_failure: Callable[[str], None]) -> None:
        self.names = set[str]()
        self._on_failure = on_failure

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in self.names:
            return None
        others = [finder for finder in sys.meta_path if not isinstance(finder, ImportWatcher)]
        specs = (finder.find_spec(fullname, path, target) for finder in others)
        spec = next(filter(None, specs), None)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _WatchedLoader(fullname, spec.loader.path, self._on_failure)
        return spec


class _WatchedLoader(SourceFileLoader):
    """Python's loader of source files, which also reports an exception of the module."""

    def __init__(self, name: str, path: str, on_failure: Callable[[str], None]) -> None:
        super().__init__(name, path)
        self._on_failure = on_failure

    def exec_module(self, module: ModuleType) -> None:
        try:
            super().exec_module(module)
        except Exception as error:
            self._on_failure(f"{self.name} cannot be imported again: {error}")
            raise
