"""The run settings that apply to a `fedlocal.Method`, and the diagnostics of their use."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from fedlocal.rounds.attacks import Attack, Backdoor, UpdateAttack
from fedlocal.rounds.extensions.availability import Availability
from fedlocal.slots import Compressor, Period, Rate, Sampling, Strategy
from fedlocal.slots.compress import Identity
from fedlocal.slots.inner import SGD, Adam, AdamW, Momentum
from fedlocal.slots.mixing.base import Weights
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.sampling import UniformSampling
from fedlocal.slots.strategy import sum_l2_weight_decay

# The components that have a counterpart in `torch.optim`.
OPTIMIZERS = SGD, Momentum, Adam, AdamW

# Diagnostics: internal log entries that report what a hook did, and never become columns.
UPDATED_STATISTICS = "_updated_statistics"
UNFROZE_PARAMETERS = "_unfroze_parameters"
AVERAGED_REPLIES = "_averaged_replies"
STEPPED_OPTIMIZER = "_stepped_optimizer"
READ_LR = "_read_rate"
SCHEDULED_STEPS = "_scheduled_steps"
MEAN_LR = "_mean_rate"
UNCOUNTED_STEPS = "_trained_without_steps"
CUSTOM_DATA = "_trained_without_data"
CUSTOM_LR = "_trained_without_rate"
COUNTED_TWICE = "_counted_twice"
SKIPPED_ALL_STEPS = "_skipped_all_steps"
CHANGED_LR = "_changed_rate"
READ_LR_ONCE = "_held_rate"
CUSTOM_SAMPLER = "_trained_without_sampler"
# The number of examples that incomplete batches lack.
MISSING_EXAMPLES = "_unfilled_examples"
# The number of batches that a client has taken from its sequence.
TAKEN_BATCHES = "_taken_batches"
# The diagnostics of which the server keeps the maximum over a round's clients.
DIAGNOSTICS = {
    UPDATED_STATISTICS,
    UNFROZE_PARAMETERS,
    STEPPED_OPTIMIZER,
    READ_LR,
    SCHEDULED_STEPS,
    UNCOUNTED_STEPS,
    CUSTOM_DATA,
    CUSTOM_LR,
    COUNTED_TWICE,
    SKIPPED_ALL_STEPS,
    CHANGED_LR,
    READ_LR_ONCE,
    CUSTOM_SAMPLER,
}


@dataclass(frozen=True)
class RunProtocol:
    """The run settings that apply to a `fedlocal.Method` as they do to built-in strategies.

    They control client selection, local optimization and uploads. The defaults give FedAvg.

    Attributes:
        inner: The client optimizer. Its own learning rate is not read.
        rate: The learning rate schedule; None uses `Method.lr`.
        clip_norm: The maximum norm of a gradient.
        period: Sets the number of local steps per round; None if the method's fields set it.
        weights: The clients' weights in the default `aggregate`.
        uplink: The compressor of the updates.
        sampling: Selects the clients of a round.
        availability: Models which clients are available for selection in each round.
        attack: The simulated attack, with the ids of the Byzantine clients; None for no attack.
        taken: Command-line settings that were passed to the method's constructor instead.
        refused: Command-line settings that cannot apply; reported with the other unsupported ones.
    """

    inner: SGD | AdamW = field(default=SGD(1.0, "reset"))
    rate: Rate | None = None
    clip_norm: float | None = None
    period: Period | None = None
    weights: Weights = "examples"
    uplink: Compressor = field(default=Identity())
    sampling: Sampling = field(default=UniformSampling())
    availability: Availability = field(default=Availability())
    attack: Attack | None = None
    taken: Mapping[str, Any] = field(default_factory=dict, compare=False)
    refused: tuple[str, ...] = field(default=(), compare=False)

    @property
    def coupled_decay(self) -> float:
        """The client optimizer's weight decay, if it is the gradient of an L2 term; else 0."""
        return sum_l2_weight_decay(Strategy(self.inner, ConstantPeriod(1)))

    def list_changes(self) -> dict[str, Any]:
        """Return the settings that differ from their defaults."""
        values = (
            (setting, getattr(self, setting.name)) for setting in fields(self) if setting.compare
        )
        return {setting.name: value for setting, value in values if value != setting.default}

    def list_step_settings(self) -> Iterator[str]:
        """Yield "name=value" for each active setting that only `client.optimizer()` applies."""
        if isinstance(self.inner, AdamW):
            yield f"inner={type(self.inner).__name__.removeprefix('Layered').lower()}"
        for name in ("momentum", "weight_decay", "clip_norm"):
            if value := self.get_step_setting(name):
                yield f"{name}={value}"

    def get_step_setting(self, name: str) -> Any:
        """Return `clip_norm` or a setting of the optimizer; None if it has no such setting."""
        return self.clip_norm if name == "clip_norm" else getattr(self.inner, name, None)

    def is_honest(self, client: int) -> bool:
        """Return whether a client is not Byzantine, and so counts in metrics over clients."""
        return self.attack is None or client not in (self.attack.clients or ())


def is_model_poisoning_attack(attack: Attack | None) -> bool:
    """Return whether an attack manipulates the model updates that its clients send.

    Other attacks poison only the training data. The built-in backdoor attack manipulates updates
    only if it scales them, that is, if its `boost` is not 1.
    """
    if isinstance(attack, Backdoor) and type(attack).forge is Backdoor.forge:
        return attack.boost != 1
    return isinstance(attack, UpdateAttack)
