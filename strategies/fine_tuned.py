"""FedAvg with local fine-tuning: each client fine-tunes the global model before evaluation.

The global model is trained exactly as in FedAvg. For each evaluation, every client starts from the
global model and takes plain local steps on its own examples. The fine-tuned model is evaluated and
then discarded. This simple baseline is often as good as methods that maintain personalized models.

    Wang, Mathews, Kiddon, Eichner, Beaufays, Ramage. Federated Evaluation of On-device
    Personalization. 2019. https://arxiv.org/abs/1910.10252
"""

from dataclasses import dataclass, replace

from torch import Tensor

from fedlocal.slots import Companion, Period, Rate
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.trees import Tree

from .fedavg import fedavg


@dataclass(frozen=True)
class Tuned(Companion):
    """A personalized model: the global model, fine-tuned for `steps` steps at learning rate `lr`.

    With `lr=None`, fine-tuning uses the learning rate of the ordinary local steps.
    """

    steps: int = 10
    lr: float | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for a number outside its range."""
        check_integer("tuning_steps", self.steps, 0, "; 0 evaluates the shared model")
        if self.lr is not None:
            check_number("own_lr", self.lr, above=0)

    @property
    def tuning_steps(self) -> int:
        return self.steps

    @property
    def tuning_lr(self) -> float | None:
        return self.lr

    def init(self, x: Tensor) -> Tree:
        return ()

    def model(self, state: Tree, received: Tensor) -> Tensor:
        return received


def fine_tuned(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    tuning_steps: int = 10,
    own_lr: float | None = None,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build FedAvg whose clients fine-tune the global model before each evaluation.

    The fine-tuned models are discarded after the evaluation and do not affect training.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        tuning_steps: Number of fine-tuning steps that a client takes before it is evaluated. 0
            evaluates the global model.
        own_lr: Constant learning rate of the fine-tuning steps, which otherwise use the optimizer
            of the local steps. None uses `lr`.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    base = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    return replace(base, companion=Tuned(tuning_steps, own_lr))
