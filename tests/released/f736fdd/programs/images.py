"""The command of 0.7 stops at its steps, and `fedlocal.predict` takes image files."""

import json
import sys
import tempfile
from contextlib import chdir, redirect_stdout
from importlib.metadata import entry_points
from io import StringIO
from pathlib import Path

import numpy as np
from PIL import Image

import fedlocal

SETTINGS = (
    "dataset=imagefolder dataset.path=images partition=iid K=2 model=logistic strategy=fedavg H=4"
    " steps=30 stop_at_steps=true batch_size=4 dtype=float64 device=cpu hydra.run.dir=run"
)
with tempfile.TemporaryDirectory() as folder, chdir(folder):
    for number in range(20):
        pixels = np.full((4, 4, 3), 3 * number, np.uint8)
        pixels[..., number % 2] += 150
        place = Path("images", ("red", "green")[number % 2])
        place.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(place / f"{number}.png")
    sys.argv = ["fedlocal", *SETTINGS.split()]
    (command,) = entry_points(group="console_scripts", name="fedlocal")
    with redirect_stdout(StringIO()):
        command.load()()
    print(json.loads(Path("run/summary.json").read_text())["local_steps"])
    answers = fedlocal.predict("run", ["images/red/0.png", "images/green/1.png"])
    print(answers.columns.tolist(), answers["class"].tolist())
