"""The experiments of conf/experiment, as `fedlocal -m experiment=NAME` begins them."""

import pytest
from hydra import compose, initialize_config_module
from hydra.utils import instantiate

from tests.support.choices import sample
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

FOLDER = ROOT / "conf/experiment"
NAMES = sorted(path.stem for path in FOLDER.glob("*.yaml"))
STACKED = [name for name in NAMES if "launcher: stacked" in (FOLDER / f"{name}.yaml").read_text()]
OVERRIDDEN = sample([(name, True) for name in NAMES], 32, keep=[f"{STACKED[0]}-True"])


@pytest.mark.parametrize(
    ("name", "is_overridden"), [*((name, False) for name in NAMES), *OVERRIDDEN]
)
def test_an_experiment_has_the_launcher_that_it_names(name, is_overridden):
    chosen = ["hydra/launcher=local"] if is_overridden else []
    with initialize_config_module("conf", version_base="1.3"):
        cfg = compose("config", [f"experiment={name}", *chosen], return_hydra_config=True)
    expected = "StackedLauncher" if name in STACKED and not is_overridden else "LocalLauncher"
    assert type(instantiate(cfg.hydra.launcher)).__name__ == expected
