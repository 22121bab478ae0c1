"""The groups of conf/."""

from tests.support.paths import ROOT

CONF = ROOT / "conf"
GROUPS = sorted({path.name for path in CONF.iterdir() if path.is_dir()} - {"__pycache__", "hydra"})
