"""The slot for LoRA adapters, which decides which factors are trained and sent."""

from fedlocal.slots.adapters.base import Adapters, Optimiser, local_optimiser

__all__ = ["Adapters", "Optimiser", "local_optimiser"]
