"""All experiments: those of `papers/`, and further ones whose findings compare means."""

import pandas as pd
from curves import with_way_to
from experiment import Experiment, Finding
from papers import PAIRED_EXPERIMENTS
from speed_up import with_speed_up


def _vrl(strategy: str, steps: int, partition: str = "label_blocks") -> dict[str, str]:
    return {"strategy": strategy, "H": str(steps), "partition": partition}


def _on(strategy: str, partition: str) -> dict[str, str]:
    return {"strategy": strategy, "partition": partition}


def _at(strategy: str, **settings: int) -> dict[str, str]:
    return {"strategy": strategy} | {key: str(value) for key, value in settings.items()}


def _ranked(strategy: str, alpha: float) -> dict[str, str]:
    return {"strategy": strategy, "partition.alpha": f"{alpha:g}"}


def _speed(clients: int, period: int, batch: int = 1) -> dict[str, str]:
    return {"K": str(clients), "H": str(period), "batch_size": str(batch)}


def _feedback(kept: bool, momentum: float, partition: str = "iid") -> dict[str, str]:
    return {
        "uplink.error_feedback": str(kept).lower(),
        "strategy.momentum": f"{momentum:g}",
        "partition": partition,
    }


def _random(strategy: str, shift: float) -> dict[str, str]:
    return {"strategy": strategy, "clock.law.shift": f"{shift:g}"}


def _rule(
    mixing: str, attack: str, partition: str = "label_blocks", before: str = "[]"
) -> dict[str, str]:
    """Return the settings of a rule; the mean is none."""
    return {
        "partition": partition,
        "attack": attack,
        "mixing": mixing,
        "mixing.before": before,
    }


def with_split(results: pd.DataFrame) -> pd.DataFrame:
    """Put the kind of a split and its parameter into one setting, and batch normalization too."""
    alpha, partition = results["partition.alpha"], results["partition"]
    split = partition.where(alpha == "-", partition + "(" + alpha + ")")
    normalised = results["model.batch_norm"] == "true"
    strategy = results.strategy.where(~normalised, results.strategy + ", batch norm")
    rest = results.drop(columns=["partition", "partition.alpha", "model.batch_norm"])
    return rest.assign(split=split, strategy=strategy)


def beside_each_period(results: pd.DataFrame) -> pd.DataFrame:
    """Repeat the rows of the method that synchronizes at every step for each H of the others."""
    each_step, others = results[results.H == "1"], results[results.H != "1"]
    copies = [each_step.assign(H=period) for period in others.H.unique()]
    return pd.concat([*copies, others], ignore_index=True)


def _own(strategy: str, split: str) -> dict[str, str]:
    return {"strategy": strategy, "split": split}


def _private(clients: int, epsilon: float) -> dict[str, str]:
    return {"K": str(clients), "privacy.epsilon": f"{epsilon:g}"}


EXPERIMENTS = {
    **PAIRED_EXPERIMENTS,
    "stich_speedup": Experiment(
        "K",
        "speed_up",
        ("speed_up", "speed_up_in_theory", "speed_up_if_cheap", "speed_up_if_cheap_in_theory"),
        (
            Finding(
                "With 4 clients, H=256 is more than 10 times as fast as H=1.",
                "speed_up", _speed(4, 1), _speed(4, 256), 0.1,
            ),
            Finding(
                "4 clients with H=256 are faster than one client.",
                "speed_up", _speed(1, 1), _speed(4, 256),
            ),
            Finding(
                "With cheap messages, 16 clients with H=4 are more than 5 times as fast as one.",
                "speed_up_if_cheap", _speed(1, 1), _speed(16, 4), 0.2,
            ),
            Finding(
                "With cheap messages and 16 clients, H=4 is faster than H=1.",
                "speed_up_if_cheap", _speed(16, 1), _speed(16, 4),
            ),
            Finding(
                "With cheap messages and 16 clients, H=4 is faster than H=256.",
                "speed_up_if_cheap", _speed(16, 256), _speed(16, 4),
            ),
        ),
        panel="batch_size",
        kept=("sim_seconds_to_target", "local_steps"),
        tuned="lr",
        tuned_by="sim_seconds_to_target",
        derive=with_speed_up,
        arguments="dataset.path=w8a",
        unmeasured=("speed_up_in_theory", "speed_up_if_cheap_in_theory"),
    ),
    "vrl_sgd_mnist": Experiment(
        "local_steps",
        "train_loss",
        ("train_loss", "test_accuracy"),
        (
            Finding(
                "On non-IID data, VRL-SGD has less than 0.8 times the loss of Local SGD.",
                "train_loss",
                _on("vrl_sgd", "label_blocks"), _on("local_sgd", "label_blocks"), 0.8,
            ),
            Finding(
                "On non-IID data, VRL-SGD has at most 1.2 times the loss of synchronous SGD.",
                "train_loss",
                _on("vrl_sgd", "label_blocks"), _on("minibatch_sgd", "label_blocks"), 1.2,
            ),
            Finding(
                "On IID data, Local SGD has at most 1.2 times the loss of synchronous SGD.",
                "train_loss", _on("local_sgd", "iid"), _on("minibatch_sgd", "iid"), 1.2,
            ),
        ),
        panel="partition",
        arguments="dataset.root=DIR model.initial_weights=start/model.safetensors",
        before="strategy=minibatch_sgd K=1 steps=3750 hydra.run.dir=start",
    ),
    "vrl_text": Experiment(
        "local_steps",
        "train_loss",
        ("train_loss", "test_accuracy"),
        (
            Finding(
                "With `label_blocks` and H=5, VRL-SGD ends with a lower loss than Local SGD.",
                "train_loss", _vrl("vrl_sgd", 5), _vrl("local_sgd", 5),
            ),
            Finding(
                "With `label_blocks`, VRL-SGD with H=5 has at most 1.02 times the loss of"
                " synchronous SGD (H=1).",
                "train_loss", _vrl("vrl_sgd", 5), _vrl("local_sgd", 1), 1.02,
            ),
            Finding(
                "With `natural`, Local SGD with H=5 has at most 1.02 times the loss of"
                " synchronous SGD.",
                "train_loss",
                _vrl("local_sgd", 5, "natural"), _vrl("local_sgd", 1, "natural"), 1.02,
            ),
        ),
        tuned="lr",
        tuned_by="train_loss",
        arguments="dataset.path=input.txt",
        panel="partition",
    ),
    "error_feedback": Experiment(
        "local_steps",
        "train_loss",
        ("train_loss", "test_accuracy"),
        (
            Finding(
                "On IID data without momentum, disabling error feedback more than doubles the"
                " loss.",
                "train_loss", _feedback(True, 0), _feedback(False, 0), 0.5,
            ),
            Finding(
                "On IID data with momentum, disabling error feedback more than doubles the loss.",
                "train_loss", _feedback(True, 0.9), _feedback(False, 0.9), 0.5,
            ),
            Finding(
                "On Dirichlet(0.1) data without momentum, disabling error feedback more than"
                " doubles the loss.",
                "train_loss",
                _feedback(True, 0, "dirichlet"), _feedback(False, 0, "dirichlet"), 0.5,
            ),
        ),
        panel="partition",
    ),
    "stragglers": Experiment(
        "clock.law.shift",
        "sim_seconds_to_target",
        ("sim_seconds_to_target", "sim_seconds", "train_loss"),
        (
            Finding(
                "Local SGD takes more than 1.2 times as long with exponential step times as with"
                " nearly constant step times.",
                "sim_seconds_to_target",
                _random("local_sgd", 0.99), _random("local_sgd", 0), 1 / 1.2,
            ),
            Finding(
                "CoCoD-SGD takes less than 1.1 times as long with exponential step times as with"
                " nearly constant step times.",
                "sim_seconds_to_target",
                _random("cocod_sgd", 0), _random("cocod_sgd", 0.99), 1.1,
            ),
            Finding(
                "With exponential step times, CoCoD-SGD takes less than 0.7 times as long as"
                " Local SGD.",
                "sim_seconds_to_target", _random("cocod_sgd", 0), _random("local_sgd", 0), 0.7,
            ),
            Finding(
                "With exponential step times, Overlap-Local-SGD takes less than 0.7 times as"
                " long as Local SGD.",
                "sim_seconds_to_target",
                _random("overlap_local_sgd", 0), _random("local_sgd", 0), 0.7,
            ),
        ),
    ),
    "gossip": Experiment(
        "bytes",
        "test_accuracy",
        ("test_accuracy", "train_loss", "uplink_bytes"),
        (
            Finding(
                "CHOCO-SGD reaches a mean accuracy of 0.95 with less than a tenth of the"
                " megabytes of uncompressed gossip.",
                "way", _at("choco_sgd"), _at("d_pasgd"), 0.1,
            ),
            Finding(
                "SPARQ-SGD reaches a mean accuracy of 0.95 with less than a tenth of the"
                " megabytes of uncompressed gossip.",
                "way", _at("sparq_sgd"), _at("d_pasgd"), 0.1,
            ),
            Finding(
                "The final accuracy of CHOCO-SGD is within 1 % of the accuracy of uncompressed"
                " gossip.",
                "test_accuracy", _at("d_pasgd"), _at("choco_sgd"), 1.01,
            ),
        ),
        derive=with_way_to("test_accuracy", 0.95),
    ),
    "family_table": Experiment(
        "partition.alpha",
        "test_accuracy",
        ("test_accuracy", "bytes_to_target", "sim_seconds_to_target"),
        tuple(
            Finding(
                f"On Dirichlet(0.1) data, `{name}` is more accurate than `local_sgd`.",
                "test_accuracy", _ranked("local_sgd", 0.1), _ranked(name, 0.1),
            )
            for name in ("feddyn", "vrl_sgd", "scaffold")
        ),
        kept=("validation_accuracy",),
        tuned="lr",
        ranks=True,
    ),
    "family_table_mnist": Experiment(
        "partition.alpha",
        "test_accuracy",
        ("test_accuracy",),
        tuple(
            Finding(
                f"On Dirichlet(0.1) data, `{name}` is more accurate than `local_sgd`.",
                "test_accuracy", _ranked("local_sgd", 0.1), _ranked(name, 0.1),
            )
            for name in ("feddyn", "vrl_sgd", "scaffold")
        ),
        kept=("validation_accuracy",),
        tuned="lr",
        ranks=True,
        arguments="dataset.root=DIR",
    ),
    "byzantine": Experiment(
        "local_steps",
        "test_accuracy",
        ("test_accuracy",),
        (
            Finding(
                "On IID data without an attack, the accuracy of the median is within 3 % of the"
                " accuracy of the mean.",
                "test_accuracy",
                _rule("none", "none", "iid"), _rule("median", "none", "iid"), 1.03,
            ),
            Finding(
                "On IID data under the `gaussian` attack, the median is more accurate than the"
                " mean.",
                "test_accuracy",
                _rule("none", "gaussian", "iid"), _rule("median", "gaussian", "iid"),
            ),
            Finding(
                "On non-IID data without an attack, the median loses more than a tenth of the"
                " mean's accuracy.",
                "test_accuracy", _rule("median", "none"), _rule("none", "none"), 0.9,
            ),
            Finding(
                "On non-IID data without an attack, Krum loses more than half of the mean's"
                " accuracy.",
                "test_accuracy", _rule("krum", "none"), _rule("none", "none"), 0.5,
            ),
            Finding(
                "On non-IID data, the accuracy of the mean under the `mimic` attack is within 3"
                " % of its accuracy without an attack.",
                "test_accuracy", _rule("none", "none"), _rule("none", "mimic"), 1.03,
            ),
            Finding(
                "On non-IID data, the median is less accurate under the `mimic` attack than"
                " without an attack.",
                "test_accuracy", _rule("median", "mimic"), _rule("median", "none"),
            ),
            Finding(
                "On non-IID data under the `mimic` attack, bucketing makes the median more than"
                " 1.2 times as accurate.",
                "test_accuracy",
                _rule("median", "mimic"), _rule("median", "mimic", before="[bucketing]"), 1 / 1.2,
            ),
            Finding(
                "On non-IID data under the `sign_flip` attack, the geometric median is more"
                " accurate than the mean.",
                "test_accuracy",
                _rule("none", "sign_flip"), _rule("geometric_median", "sign_flip"),
            ),
        ),
        across=("partition", "attack"),
    ),
    "personal": Experiment(
        "split",
        "client_accuracy_mean",
        (
            "client_accuracy_mean",
            "client_accuracy_std",
            "client_accuracy_worst10",
            "uplink_bytes",
        ),
        (
            Finding(
                "With two classes per client, local-only training is more accurate than FedAvg.",
                "client_accuracy_mean",
                _own("fedavg", "classes_per_client"), _own("local_only", "classes_per_client"),
            ),
            Finding(
                "On Dirichlet(1) data, FedAvg is more than 1.1 times as accurate as local-only"
                " training.",
                "client_accuracy_mean",
                _own("local_only", "dirichlet(1)"), _own("fedavg", "dirichlet(1)"), 1 / 1.1,
            ),
            *(
                Finding(
                    f"On Dirichlet(0.1) data, `{name}` is more accurate than `fedavg`.",
                    "client_accuracy_mean",
                    _own("fedavg", "dirichlet(0.1)"), _own(name, "dirichlet(0.1)"),
                )
                for name in ("fine_tuned", "ditto", "apfl", "pfedme", "per_fedavg", "moon")
            ),
            Finding(
                "On Dirichlet(0.1) data, `ditto` is more accurate than `fine_tuned`.",
                "client_accuracy_mean",
                _own("fine_tuned", "dirichlet(0.1)"), _own("ditto", "dirichlet(0.1)"),
            ),
            Finding(
                "On Dirichlet(0.1) data, `ditto` is more accurate than `fedavg` for the worst"
                " tenth of the clients.",
                "client_accuracy_worst10",
                _own("fedavg", "dirichlet(0.1)"), _own("ditto", "dirichlet(0.1)"),
            ),
        ),
        tuned="lr",
        tuned_by="client_accuracy_mean",
        derive=with_split,
        ranks=True,
        sweeps=(
            "partition.alpha=0.1,1",
            "partition=classes_per_client",
            "strategy=fedavg,fedbn model.batch_norm=true partition.alpha=0.1,1",
            "strategy=fedavg,fedbn model.batch_norm=true partition=classes_per_client",
        ),
    ),
    "diloco_gpt": Experiment(
        "local_steps",
        "test_loss",
        ("test_loss", "uplink_bytes", "downlink_bytes", "sim_seconds"),
        (
            Finding(
                "With H=10, the loss of DiLoCo is within 2 % of the loss of AdamW.",
                "test_loss", _at("diloco", H=10), _at("adamw", H=10), 1.02,
            ),
            Finding(
                "With H=100, the loss of DiLoCo is within 2 % of the loss of AdamW.",
                "test_loss", _at("diloco", H=100), _at("adamw", H=100), 1.02,
            ),
            *(
                Finding(
                    f"With H=50, the loss of {label} is within 2 % of the loss of DiLoCo.",
                    "test_loss", _at(name, H=50), _at("diloco", H=50), 1.02,
                )
                for name, label in (
                    ("streaming_diloco", "Streaming DiLoCo"),
                    ("sparse_loco", "SparseLoCo"),
                    ("async_diloco", "asynchronous DiLoCo"),
                )
            ),
        ),
        against=("uplink_bytes", "sim_seconds"),
        panel="H",
        kept=("validation_loss",),
        tuned="strategy.lr",
        tuned_by="validation_loss",
        derive=beside_each_period,
        arguments="dataset.path=input.txt",
    ),
    "exact_minimum": Experiment(
        "local_steps",
        "distance_to_minimum",
        ("distance_to_minimum", "train_loss", "uplink_bytes"),
        tuple(
            Finding(
                f"{label} ends at least a million times closer to the minimum than FedAvg.",
                "distance_to_minimum", settings, _at("fedavg"), 1e-6,
            )
            for label, settings in (
                ("SCAFFOLD", _at("scaffold")),
                ("VRL-SGD", _at("vrl_sgd")),
                ("Scaffnew", _at("scaffnew")),
                ("K-GT on the complete graph", {"strategy": "k_gt", "strategy.graph": "complete"}),
                ("K-GT on a ring", {"strategy": "k_gt", "strategy.graph": "ring"}),
            )
        ),
        sweeps=("", "strategy=k_gt strategy.graph=complete,ring"),
    ),
    "dp_curve": Experiment(
        "privacy.epsilon",
        "test_accuracy",
        ("test_accuracy", "train_loss"),
        (
            Finding(
                "With 140 clients, the accuracy at an epsilon of 4 is within 5 % of the accuracy"
                " at an epsilon of 64.",
                "test_accuracy", _private(140, 64), _private(140, 4), 1.05,
            ),
            Finding(
                "At an epsilon of 1, the model is more than 1.5 times as accurate with 140"
                " clients as with 35.",
                "test_accuracy", _private(35, 1), _private(140, 1), 1 / 1.5,
            ),
            Finding(
                "With 35 clients, the accuracy at an epsilon of 2 is more than a tenth below the"
                " accuracy at an epsilon of 64.",
                "test_accuracy", _private(35, 2), _private(35, 64), 0.9,
            ),
        ),
    ),
}  # fmt: skip
