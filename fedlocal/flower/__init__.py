"""Flower: server app, client app, simulation engine and SuperNodes.

- `FlowerEngine` implements `runtime=flower`.
- `strategy_of` (server) and `local_round` (client) add a fedlocal method to your own Flower app.
- `FedLocal` is a Flower strategy for your own ServerApp that works with fedlocal's ClientApp.
- `run_in_process` runs any Flower app in one process, without the simulation engine.
"""

from typing import TYPE_CHECKING

from fedlocal.utils.imports import create_lazy_exports

if TYPE_CHECKING:
    from fedlocal.flower.engine.runtime import FlowerEngine
    from fedlocal.flower.fedlocal_strategy import FedLocal
    from fedlocal.flower.user_app.inprocess import run_in_process
    from fedlocal.flower.user_app.method_strategy import strategy_of
    from fedlocal.flower.user_app.training_loop import LocalRound, local_round

__all__ = ["FedLocal", "FlowerEngine", "LocalRound", "local_round", "run_in_process", "strategy_of"]

HOMES = {
    "FedLocal": "fedlocal_strategy",
    "FlowerEngine": "engine.runtime",
    "LocalRound": "user_app.training_loop",
    "local_round": "user_app.training_loop",
    "run_in_process": "user_app.inprocess",
    "strategy_of": "user_app.method_strategy",
}

__getattr__, __dir__ = create_lazy_exports(__name__, HOMES)
