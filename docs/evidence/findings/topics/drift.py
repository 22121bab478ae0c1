"""Client drift and its corrections."""

from experiment import Experiment, Finding, select


def _select_period(strategy: str, steps: int, partition: str = "label_blocks") -> dict[str, str]:
    return {"strategy": strategy, "H": str(steps), "partition": partition}


EXPERIMENTS = {
    "vrl_sgd_mnist": Experiment(
        x="local_steps",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
        findings=(
            Finding(
                "On non-IID data, VRL-SGD has less than 0.8 times the loss of Local SGD.",
                "train_loss",
                select(strategy="vrl_sgd", partition="label_blocks"),
                select(strategy="local_sgd", partition="label_blocks"),
                0.8,
            ),
            Finding(
                "On non-IID data, VRL-SGD has at most 1.2 times the loss of synchronous SGD.",
                "train_loss",
                select(strategy="vrl_sgd", partition="label_blocks"),
                select(strategy="minibatch_sgd", partition="label_blocks"),
                1.2,
            ),
            Finding(
                "On IID data, Local SGD has at most 1.2 times the loss of synchronous SGD.",
                "train_loss",
                select(strategy="local_sgd", partition="iid"),
                select(strategy="minibatch_sgd", partition="iid"),
                1.2,
            ),
        ),
        panel="partition",
        arguments="dataset.root=DIR model.initial_weights=start/model.safetensors",
        before="strategy=minibatch_sgd K=1 steps=3750 hydra.run.dir=start",
    ),
    "vrl_text": Experiment(
        x="local_steps",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
        findings=(
            Finding(
                "With `label_blocks` and H=5, VRL-SGD ends with a lower loss than Local SGD.",
                "train_loss",
                _select_period("vrl_sgd", 5),
                _select_period("local_sgd", 5),
            ),
            Finding(
                "With `label_blocks`, VRL-SGD with H=5 has at most 1.02 times the loss of"
                " synchronous SGD (H=1).",
                "train_loss",
                _select_period("vrl_sgd", 5),
                _select_period("local_sgd", 1),
                1.02,
            ),
            Finding(
                "With `natural`, Local SGD with H=5 has at most 1.02 times the loss of"
                " synchronous SGD.",
                "train_loss",
                _select_period("local_sgd", 5, "natural"),
                _select_period("local_sgd", 1, "natural"),
                1.02,
            ),
        ),
        tuned="lr",
        tuned_by="train_loss",
        arguments="dataset.path=input.txt",
        panel="partition",
    ),
    "exact_minimum": Experiment(
        x="local_steps",
        y="distance_to_minimum",
        metrics=("distance_to_minimum", "train_loss", "uplink_bytes"),
        findings=tuple(
            Finding(
                f"{label} ends at least a million times closer to the minimum than FedAvg.",
                "distance_to_minimum",
                settings,
                select(strategy="fedavg"),
                1e-6,
            )
            for label, settings in (
                ("SCAFFOLD", select(strategy="scaffold")),
                ("VRL-SGD", select(strategy="vrl_sgd")),
                ("Scaffnew", select(strategy="scaffnew")),
                ("K-GT on the complete graph", {"strategy": "k_gt", "strategy.graph": "complete"}),
                ("K-GT on a ring", {"strategy": "k_gt", "strategy.graph": "ring"}),
            )
        ),
        sweeps=("", "strategy=k_gt strategy.graph=complete,ring"),
    ),
}
