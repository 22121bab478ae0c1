"""A short run in which clients have models of their own."""

import fedlocal
from tests.support.problems.ragged import ragged_clients, small_model
from tests.support.strategies_in_conf import strategy_of


def run(method, *options, **given):
    return fedlocal.simulate(
        small_model(),
        ragged_clients(),
        strategy_of(method, *options) if isinstance(method, str) else method,
        rounds=2,
        batch_size=6,
        dtype="float64",
        device="cpu",
        client_test=ragged_clients(),
        **given,
    )
