"""Attacks by Byzantine clients on their data and on their updates."""

from fedlocal.rounds.attacks.base import (
    Attack,
    DataAttack,
    NoAttack,
    Overheard,
    UpdateAttack,
    no_attack,
)
from fedlocal.rounds.attacks.poisoning import (
    ALIE,
    IPM,
    Backdoor,
    Gaussian,
    LabelFlip,
    Mimic,
    MinMax,
    SignFlip,
)

__all__ = [
    "ALIE",
    "IPM",
    "Attack",
    "Backdoor",
    "DataAttack",
    "Gaussian",
    "LabelFlip",
    "Mimic",
    "MinMax",
    "NoAttack",
    "Overheard",
    "SignFlip",
    "UpdateAttack",
    "no_attack",
]
