"""The aggregation rules of conf/mixing."""

from dataclasses import replace

from hydra.utils import instantiate
from omegaconf import OmegaConf

from fedlocal.slots.mixing import FLTrust
from tests.support.problems.ragged import ragged_clients
from tests.support.strategies_in_conf import CONF

RULES = {
    path.stem: instantiate(OmegaConf.load(path), _convert_="all")
    for path in sorted((CONF / "mixing").glob("*.yaml"))
    if path.stem not in ("none", "own")
}
RULES["fltrust"] = FLTrust(root=ragged_clients()[0])
# Of four clients these stand none, of which they warn unless told so.
RULES |= {name: replace(RULES[name], f=0) for name in ("krum", "multi_krum", "bulyan")}
