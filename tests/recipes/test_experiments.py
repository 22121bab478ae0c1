"""The experiments of conf/experiment, as `fedlocal -m experiment=NAME` begins them."""

import pytest
from hydra import compose, initialize_config_module
from hydra.utils import instantiate

from tests.support.paths import ROOT

FOLDER = ROOT / "conf/experiment"


@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("*.yaml")))
def test_an_experiment_has_the_launcher_that_it_names(name):
    stacked = "launcher: stacked" in (FOLDER / f"{name}.yaml").read_text()
    for chosen, expected in (([], stacked), (["hydra/launcher=local"], False)):
        with initialize_config_module("conf", version_base="1.3"):
            cfg = compose("config", [f"experiment={name}", *chosen], return_hydra_config=True)
        launcher = instantiate(cfg.hydra.launcher)
        assert type(launcher).__name__ == ("StackedLauncher" if expected else "LocalLauncher")
