"""Differential privacy: mechanisms, accounting, and checks that the guarantee holds.

`client`, `ftrl` and `example` have an option each, by its name on the command line. `accounting`
computes epsilon, `calibration` the noise for a given one. `refusals` names the parts of a run that
release more. The noise is that of `slots/mixing/private.py` for clients, and of
`objective/private_gradients.py` for examples.
"""

from fedlocal.rounds.privacy.base import GaussianNoise, Privacy
from fedlocal.rounds.privacy.client import ClientPrivacy
from fedlocal.rounds.privacy.example import ExamplePrivacy
from fedlocal.rounds.privacy.ftrl import TreePrivacy

__all__ = ["ClientPrivacy", "ExamplePrivacy", "GaussianNoise", "Privacy", "TreePrivacy"]
