"""The slot for LoRA adapters, which decides which factors are trained and sent."""

from fedlocal.slots.adapters.lora import Optimiser, local_optimiser
from fedlocal.slots.strategy import Adapters

__all__ = ["Adapters", "Optimiser", "local_optimiser"]
