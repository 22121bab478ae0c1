"""Personalized models that clients keep in addition to the global model."""

from fedlocal.slots.companion.base import Companion

__all__ = ["Companion"]
