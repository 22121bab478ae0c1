"""Selection of several trackers for one run."""

from fedlocal.tracking.mlflow import MlflowTracker
from fedlocal.tracking.tensorboard import TensorBoardTracker
from fedlocal.tracking.tracker import Service
from fedlocal.tracking.wandb import WandbTracker
from fedlocal.utils.machine.systems import quote_argument


def several(
    use: list[str], wandb: WandbTracker, tensorboard: TensorBoardTracker, mlflow: MlflowTracker
) -> list[Service]:
    """Select several experiment trackers for one run: return those named in `use`, each once.

    Args:
        use: Names of the trackers to use: "wandb", "tensorboard" or "mlflow".
        wandb: The Weights & Biases tracker.
        tensorboard: The TensorBoard tracker.
        mlflow: The MLflow tracker.

    Raises:
        ValueError: A name is unknown.
    """
    known: dict[str, Service] = {"wandb": wandb, "tensorboard": tensorboard, "mlflow": mlflow}
    unknown = [name for name in use if name not in known]
    if unknown:
        raise ValueError(
            f"tracking.use names {unknown[0]!r}; it must be a list of {', '.join(known)}, for"
            f" example {quote_argument('tracking.use=[wandb,tensorboard]')}"
        )
    return [known[name] for name in dict.fromkeys(use)]
