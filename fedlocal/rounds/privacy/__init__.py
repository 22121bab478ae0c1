"""Differential privacy: mechanisms, accounting, and checks that the guarantee holds.

`client`, `ftrl` and `example` each implement the command-line option of that name. `accounting`
computes epsilon, and calibrates the noise to a given epsilon. The three modules of checks reject
the parts of a run that would leak more. The noise is that of `slots/mixing/private.py` for clients,
and of `objective/steps/private_gradients.py` for examples.
"""

from fedlocal.rounds.privacy.base import GaussianNoise, Privacy
from fedlocal.rounds.privacy.client import ClientPrivacy, TreePrivacy
from fedlocal.rounds.privacy.example import ExamplePrivacy

__all__ = ["ClientPrivacy", "ExamplePrivacy", "GaussianNoise", "Privacy", "TreePrivacy"]
