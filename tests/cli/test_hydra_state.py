"""fedlocal as a library leaves Hydra and OmegaConf to the program that calls it."""

import subprocess
import sys

from fedlocal.config.compose import compose

OWN_COMPOSITION = """
from hydra import compose, initialize_config_module

with initialize_config_module("fedlocal.conf", version_base="1.3"):
    cfg = compose("config", ["steps=25", "+per_strategy.local_sgd.H=5"])
print(cfg.rounds)
"""


def run_program(folder, text):
    (folder / "app.py").write_text(text)
    done = subprocess.run([sys.executable, "app.py"], capture_output=True, text=True, cwd=folder)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[-1]


def test_a_program_can_initialize_hydra_with_our_configuration(here):
    assert run_program(here, OWN_COMPOSITION) == "5"


def test_an_escaped_call_of_a_resolver_stays_text():
    assert compose(r"""'name="\${div:1,2} ${div:1,2}"'""").cfg.name == "${div:1,2} 0.5"
