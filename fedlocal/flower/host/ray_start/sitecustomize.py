"""Keep Ray from querying cloud metadata; Python runs this file first in a run's processes.

Ray's dashboard process asks the clouds' metadata addresses, also with usage statistics off, unless
it finds `~/ray_bootstrap_config.yaml`. That process alone gets a home with such a file.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

DASHBOARD = os.path.join("ray", "dashboard", "dashboard.py")


def _run_shadowed_sitecustomize() -> None:
    """Run the next `sitecustomize` module on `sys.path`, if any, which this file shadows."""
    here = os.path.dirname(__file__)
    spec = PathFinder.find_spec(__name__, [entry for entry in sys.path if entry != here])
    if spec and spec.loader:
        sys.modules[__name__] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    if any(word.endswith(DASHBOARD) for word in sys.orig_argv):
        home = os.environ["RAY_TMPDIR"]
        with open(os.path.join(home, "ray_bootstrap_config.yaml"), "w", encoding="utf-8") as file:
            file.write("{}\n")
        os.environ["HOME"] = os.environ["USERPROFILE"] = home
    _run_shadowed_sitecustomize()
