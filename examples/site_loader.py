# A site's own loader, for scans in train/CLASS/FILE.npy and test/CLASS/FILE.npy.
# These commands try it in a simulation. To deploy it, copy this file into the node's folder, set
# SCANS to an absolute path, and put data = "site_loader.py:load" under [node-config] in node.toml.
# Needs no extras.
#
#   python examples/toy_data.py scans
#   fedlocal dataset=examples.site_loader.load K=3 partition=iid rounds=20

from pathlib import Path

import numpy as np
from torchvision.datasets import DatasetFolder

SCANS = Path("data/toy/scans")


def load():
    return tuple(DatasetFolder(SCANS / part, np.load, (".npy",)) for part in ("train", "test"))
