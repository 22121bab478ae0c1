"""Sites with keys and an [allow] section, which the launcher's own function applies."""

import json
from functools import cache
from pathlib import Path

import dp_accounting as dp
import numpy as np

from fedlocal.flower.deploy.allow.admission import CLIENT_TASK, Bundle, run_client_app_if_allowed
from fedlocal.flower.deploy.allow.rules import build_bundle
from fedlocal.flower.protocol.refusals import decode_refusal
from tests.support.flower.lab import Lab

PUBLIC = {"target": {"outcome": ["well", "ill"]}, "columns": {"age": [0, 100], "dose": [0, 2]}}
PRIVATE = "privacy=example privacy.noise=2"
build_app = cache(lambda: Bundle(build_bundle(None)))


def write_budget(epsilon):
    return f'epsilon = {epsilon}\ndelta = 1e-5\npreparation = "public.json"\n'


def compute_filter_epsilon(order, *releases):
    """Return dp-accounting's epsilon at one order, for (noise, rate, steps) of each release."""
    accountant = dp.rdp.RdpAccountant([order])
    for noise, rate, steps in releases:
        accountant.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), steps)
    return accountant.get_epsilon(1e-5)


class RuledLab(Lab):
    def __init__(self, home):
        super().__init__(home)
        self.pin_keys()
        self.app, self.bundle, self.described = self._answer, build_app(), self.data
        self.data = f"dataset=on_nodes dataset.preparation={home}/public.json K=3"
        for folder in ("", *self.names):
            (home / folder / "public.json").write_text(json.dumps(PUBLIC))
        for name in self.names:
            self.set_rules("scores = true", name)

    def set_rules(self, rules, name="west"):
        section = f'[allow]\napps = ["{self.bundle.hash}"]\n{rules}\n'
        (self.home / name / "node.toml").write_text(f"[node-config]\n{section}")

    def run_in(self, folder, overrides):
        """Return the parameters of a run as one vector."""
        self.folder = self.home / "runs" / folder
        self.run(overrides)
        return np.concatenate([np.ravel(one) for one in self.weights().values()])

    def list_replies(self):
        return [one for one in self.messages if one.metadata.reply_to_message_id]

    def list_refusals(self):
        return [*filter(None, (decode_refusal(one.content) for one in self.list_replies()))]

    def _answer(self, message, context):
        home = Path(context.node_config["site-folder"])
        return run_client_app_if_allowed(home, CLIENT_TASK, self.bundle.content, message, context)
