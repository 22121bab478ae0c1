"""Personalized models on several partitions."""

import pandas as pd
from experiment import Experiment, Finding


def merge_split_settings(results: pd.DataFrame) -> pd.DataFrame:
    """Put the kind of a split and its parameter into one setting, and batch normalization too."""
    alpha, partition = results["partition.alpha"], results["partition"]
    split = partition.where(alpha == "-", partition + "(" + alpha + ")")
    normalised = results["model.batch_norm"] == "true"
    strategy = results.strategy.where(~normalised, results.strategy + ", batch norm")
    rest = results.drop(columns=["partition", "partition.alpha", "model.batch_norm"])
    return rest.assign(split=split, strategy=strategy)


def _select_split(strategy: str, split: str) -> dict[str, str]:
    return {"strategy": strategy, "split": split}


EXPERIMENTS = {
    "personal": Experiment(
        x="split",
        y="client_accuracy_mean",
        metrics=(
            "client_accuracy_mean",
            "client_accuracy_std",
            "client_accuracy_worst10",
            "uplink_bytes",
        ),
        findings=(
            Finding(
                "With two classes per client, local-only training is more accurate than FedAvg.",
                "client_accuracy_mean",
                _select_split("fedavg", "classes_per_client"),
                _select_split("local_only", "classes_per_client"),
            ),
            Finding(
                "On Dirichlet(1) data, FedAvg is more than 1.1 times as accurate as local-only"
                " training.",
                "client_accuracy_mean",
                _select_split("local_only", "dirichlet(1)"),
                _select_split("fedavg", "dirichlet(1)"),
                1 / 1.1,
            ),
            *(
                Finding(
                    f"On Dirichlet(0.1) data, `{name}` is more accurate than `fedavg`.",
                    "client_accuracy_mean",
                    _select_split("fedavg", "dirichlet(0.1)"),
                    _select_split(name, "dirichlet(0.1)"),
                )
                for name in ("fine_tuned", "ditto", "apfl", "pfedme", "per_fedavg", "moon")
            ),
            Finding(
                "On Dirichlet(0.1) data, `ditto` is more accurate than `fine_tuned`.",
                "client_accuracy_mean",
                _select_split("fine_tuned", "dirichlet(0.1)"),
                _select_split("ditto", "dirichlet(0.1)"),
            ),
            Finding(
                "On Dirichlet(0.1) data, `ditto` is more accurate than `fedavg` for the worst"
                " tenth of the clients.",
                "client_accuracy_worst10",
                _select_split("fedavg", "dirichlet(0.1)"),
                _select_split("ditto", "dirichlet(0.1)"),
            ),
        ),
        tuned="lr",
        tuned_by="client_accuracy_mean",
        derive=merge_split_settings,
        ranks=True,
        sweeps=(
            "partition.alpha=0.1,1",
            "partition=classes_per_client",
            "strategy=fedavg,fedbn model.batch_norm=true partition.alpha=0.1,1",
            "strategy=fedavg,fedbn model.batch_norm=true partition=classes_per_client",
        ),
    ),
}
