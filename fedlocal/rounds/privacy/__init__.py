"""Differential privacy: mechanisms, budgets, and checks that the guarantee holds.

`client` implements `privacy=client` and `privacy=ftrl`, and `example` implements `privacy=example`.
`checks` rejects the parts of a run that would leak more. `rounds/privacy_accounting.py` computes
epsilon, and calibrates the noise to a given epsilon. The noise is that of `slots/mixing/private.py`
for clients, and of `objective/steps/private_gradients.py` for examples.
"""

from fedlocal.rounds.privacy.base import GaussianNoise, Privacy
from fedlocal.rounds.privacy.client import ClientPrivacy, TreePrivacy
from fedlocal.rounds.privacy.example import ExamplePrivacy

__all__ = ["ClientPrivacy", "ExamplePrivacy", "GaussianNoise", "Privacy", "TreePrivacy"]
