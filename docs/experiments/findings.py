"""Figures, tables and findings of the experiments."""

import pandas as pd
from comparisons import COMPARISONS
from curves import with_excess, with_way_to
from experiment import Experiment, Finding
from speed_up import with_speed_up

from fedlocal.slots.mixing import as_graph, spectral_gap


def _vrl(strategy: str, steps: int, partition: str = "label_blocks") -> dict[str, str]:
    return {"strategy": strategy, "H": str(steps), "partition": partition}


def _on(strategy: str, partition: str) -> dict[str, str]:
    return {"strategy": strategy, "partition": partition}


def _at(strategy: str, **settings: int) -> dict[str, str]:
    return {"strategy": strategy} | {key: str(value) for key, value in settings.items()}


def _ranked(strategy: str, alpha: float) -> dict[str, str]:
    return {"strategy": strategy, "partition.alpha": f"{alpha:g}"}


def _copies(mu: float, faults: str) -> dict[str, str]:
    return {"partition.mu": str(mu), "faults": faults}


def _graph(name: str, steps: int) -> dict[str, str]:
    return {"strategy.graph": name, "H": str(steps)}


def with_spectral_gap(results: pd.DataFrame) -> pd.DataFrame:
    """Add the spectral gap of each row's graph over 16 clients as a metric."""
    rows = results.drop_duplicates(["strategy.graph", "H"])
    gaps = [float(f"{spectral_gap(as_graph(name), 16):.2g}") for name in rows["strategy.graph"]]
    added = rows.assign(metric="spectral_gap", mean=gaps, deviation=0.0)
    return pd.concat([results, added], ignore_index=True)


def _speed(clients: int, period: int, batch: int = 1) -> dict[str, str]:
    return {"K": str(clients), "H": str(period), "batch_size": str(batch)}


def _spread(strategy: str, spread: float) -> dict[str, str]:
    return {"strategy": strategy, "clock.spread": str(spread), "H": "16"}


def _feedback(kept: bool, momentum: float, partition: str = "iid") -> dict[str, str]:
    return {
        "uplink.error_feedback": str(kept).lower(),
        "strategy.momentum": f"{momentum:g}",
        "partition": partition,
    }


def _random(strategy: str, shift: float) -> dict[str, str]:
    return {"strategy": strategy, "clock.law.shift": f"{shift:g}"}


def _coupled(alpha: float, partition: str) -> dict[str, str]:
    return {"strategy.alpha": str(alpha), "partition": partition}


def _period(steps: int, partition: str) -> dict[str, str]:
    return {"H": str(steps), "partition": partition}


def _many(clients: int, **settings: str) -> dict[str, str]:
    return {"strategy": "local_sgd", "partition": "iid", "K": str(clients)} | settings


def _apart(clients: int, strategy: str) -> dict[str, str]:
    return {"strategy": strategy, "partition": "label_blocks", "K": str(clients)}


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
    "stich_speedup": Experiment(
        "H",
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
    "async_speedup": Experiment(
        "clock.spread",
        "sim_seconds_to_target",
        ("sim_seconds_to_target", "local_steps"),
        (
            Finding(
                "With equally fast clients and H=16, asynchronous Local SGD takes at most 1.3"
                " times as long as Local SGD.",
                "sim_seconds_to_target",
                _spread("async_local_sgd", 0), _spread("local_sgd", 0), 1.3,
            ),
            Finding(
                "With a spread of 1 and H=16, asynchronous Local SGD takes less than half as"
                " long as Local SGD.",
                "sim_seconds_to_target",
                _spread("async_local_sgd", 1), _spread("local_sgd", 1), 0.5,
            ),
        ),
        tuned="lr",
        tuned_by="sim_seconds_to_target",
    ),
    "vrl_noniid": Experiment(
        "local_steps",
        "train_loss",
        ("train_loss", "test_accuracy"),
        (
            Finding(
                "On non-IID data with H=20, VRL-SGD has less than half the loss of Local SGD.",
                "train_loss", _vrl("vrl_sgd", 20), _vrl("local_sgd", 20), 0.5,
            ),
            Finding(
                "On non-IID data, VRL-SGD with H=20 has at most 1.5 times the loss of"
                " synchronous SGD (H=1).",
                "train_loss", _vrl("vrl_sgd", 20), _vrl("local_sgd", 1), 1.5,
            ),
            Finding(
                "On IID data with H=20, Local SGD has at most 1.2 times the loss of VRL-SGD.",
                "train_loss", _vrl("local_sgd", 20, "iid"), _vrl("vrl_sgd", 20, "iid"), 1.2,
            ),
        ),
        panel="partition",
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
    "double_compression": Experiment(
        "bytes",
        "test_accuracy",
        ("test_accuracy", "uplink_bytes", "downlink_bytes"),
        (
            Finding(
                "On IID data, the accuracy with double compression is within 1 % of the accuracy"
                " without compression.",
                "test_accuracy", _on("local_sgd", "iid"), _on("double_compression", "iid"), 1.01,
            ),
            Finding(
                "On Dirichlet(0.1) data, the accuracy with double compression is within 1 % of"
                " the accuracy without compression.",
                "test_accuracy",
                _on("local_sgd", "dirichlet"), _on("double_compression", "dirichlet"), 1.01,
            ),
            Finding(
                "On IID data, double compression reaches a mean accuracy of 0.95 with less than"
                " a tenth of the megabytes of Local SGD.",
                "way", _on("double_compression", "iid"), _on("local_sgd", "iid"), 0.1,
            ),
            Finding(
                "On Dirichlet(0.1) data, double compression reaches a mean accuracy of 0.95 with"
                " less than a tenth of the megabytes of Local SGD.",
                "way", _on("double_compression", "dirichlet"), _on("local_sgd", "dirichlet"), 0.1,
            ),
        ),
        derive=with_way_to("test_accuracy", 0.95),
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
    "overlap": Experiment(
        "seconds",
        "train_loss",
        ("train_loss", "test_accuracy", "sim_seconds"),
        (
            Finding(
                "On IID data, CoCoD-SGD reaches a mean training loss of 0.1 in less than 0.7 of"
                " the time of Local SGD.",
                "way", _on("cocod_sgd", "iid"), _on("local_sgd", "iid"), 0.7,
            ),
            Finding(
                "On IID data, Overlap-Local-SGD reaches a mean training loss of 0.1 in less than"
                " 0.7 of the time of Local SGD.",
                "way", _on("overlap_local_sgd", "iid"), _on("local_sgd", "iid"), 0.7,
            ),
            Finding(
                "On IID data, CoCoD-SGD has at most 1.2 times the loss of Local SGD after the"
                " same number of steps.",
                "train_loss", _on("cocod_sgd", "iid"), _on("local_sgd", "iid"), 1.2,
            ),
            Finding(
                "On IID data, Overlap-Local-SGD has at most 1.2 times the loss of Local SGD"
                " after the same number of steps.",
                "train_loss", _on("overlap_local_sgd", "iid"), _on("local_sgd", "iid"), 1.2,
            ),
            Finding(
                "On Dirichlet(0.1) data, Overlap-Local-SGD ends with a lower loss than"
                " CoCoD-SGD.",
                "train_loss",
                _on("overlap_local_sgd", "dirichlet"), _on("cocod_sgd", "dirichlet"),
            ),
        ),
        derive=with_way_to("train_loss", 0.1),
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
    "redundancy": Experiment(
        "partition.mu",
        "train_loss",
        ("train_loss", "test_accuracy", "sim_seconds", "gradient_diversity"),
        (
            Finding(
                "Copying half of the data reduces the loss by more than half.",
                "train_loss", _copies(0.5, "none"), _copies(0, "none"), 0.5,
            ),
            Finding(
                "Without copies, a failed client reduces the accuracy by a factor of more than"
                " 1.05.",
                "test_accuracy", _copies(0, "dead"), _copies(0, "none"), 1 / 1.05,
            ),
            Finding(
                "With an eighth of the data copied, a failed client reduces the accuracy by less"
                " than 2 %.",
                "test_accuracy", _copies(0.125, "none"), _copies(0.125, "dead"), 1.02,
            ),
        ),
    ),
    "cooperative": Experiment(
        "H",
        "train_loss",
        ("spectral_gap", "train_loss", "test_accuracy", "consensus_distance"),
        (
            Finding(
                "On a ring, the loss with H=20 is more than twice the loss with H=1.",
                "train_loss", _graph("ring", 1), _graph("ring", 20), 0.5,
            ),
            Finding(
                "With H=20, the loss on a ring is higher than on the complete graph.",
                "train_loss", _graph("complete", 20), _graph("ring", 20),
            ),
            Finding(
                "With H=20, the loss on the exponential graph is lower than on the ring.",
                "train_loss", _graph("exponential", 20), _graph("ring", 20),
            ),
        ),
        derive=with_spectral_gap,
    ),
    "periodic_gossip": Experiment(
        "seconds",
        "train_loss",
        ("train_loss", "test_accuracy", "sim_seconds", "sim_seconds_to_target"),
        (
            Finding(
                "On IID data, H=5 reaches a training loss of 0.3 in less than half the time of"
                " H=1.",
                "sim_seconds_to_target", _period(5, "iid"), _period(1, "iid"), 0.5,
            ),
            Finding(
                "On Dirichlet(0.1) data, H=5 reaches a training loss of 0.3 in less than half"
                " the time of H=1.",
                "sim_seconds_to_target", _period(5, "dirichlet"), _period(1, "dirichlet"), 0.5,
            ),
            Finding(
                "On Dirichlet(0.1) data, H=20 has more than twice the loss of H=1 after the same"
                " number of steps.",
                "train_loss", _period(1, "dirichlet"), _period(20, "dirichlet"), 0.5,
            ),
        ),
    ),
    "easgd_alpha": Experiment(
        "strategy.alpha",
        "train_loss",
        ("train_loss", "test_accuracy", "consensus_distance"),
        (
            Finding(
                "On IID data, alpha = 0.2 ends with a lower loss than alpha = 0.1.",
                "train_loss", _coupled(0.2, "iid"), _coupled(0.1, "iid"),
            ),
            Finding(
                "On IID data, alpha = 0.2 ends with a lower loss than alpha = 0.22.",
                "train_loss", _coupled(0.2, "iid"), _coupled(0.22, "iid"),
            ),
            Finding(
                "On Dirichlet(0.1) data, alpha = 0.2 ends with a lower loss than alpha = 0.1.",
                "train_loss", _coupled(0.2, "dirichlet"), _coupled(0.1, "dirichlet"),
            ),
        ),
    ),
    "adacomm": Experiment(
        "seconds",
        "train_loss",
        ("train_loss", "test_accuracy", "sim_seconds_to_target", "sim_seconds", "local_steps"),
        (
            Finding(
                "A constant period of 10 reaches a training loss of 0.3 in less than 0.7 of the"
                " time of a period of 1.",
                "sim_seconds_to_target", _at("local_sgd", H=10), _at("local_sgd", H=1), 0.7,
            ),
            Finding(
                "A constant period of 10 ends with more than 1.1 times the loss of a period of"
                " 1.",
                "train_loss", _at("local_sgd", H=1), _at("local_sgd", H=10), 1 / 1.1,
            ),
            Finding(
                "With an initial period of 10, AdaComm's largest loss ratio is below 0.9 times"
                " the largest loss ratio of a constant period of 10.",
                "excess", _at("adacomm", H=10), _at("local_sgd", H=10), 0.9,
            ),
            Finding(
                "With an initial period of 10, AdaComm ends with at most 1.1 times the loss of a"
                " constant period of 1.",
                "train_loss", _at("adacomm", H=10), _at("local_sgd", H=1), 1.1,
            ),
            Finding(
                "AdaComm's largest loss ratio is at most 5 % higher with an initial period of 50"
                " than with an initial period of 10.",
                "excess", _at("adacomm", H=50), _at("adacomm", H=10), 1.05,
            ),
        ),
        also="period",
        derive=with_excess,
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
    "tradeoffs_at_scale": Experiment(
        "H",
        "train_loss",
        ("test_accuracy", "train_loss"),
        (
            Finding(
                "With 32 clients, the loss of Local SGD is more than twice as high with H=16 as"
                " with H=1.",
                "train_loss", _at("local_sgd", K=32, H=1), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "With H=16, the loss of Local SGD is more than twice as high with 32 clients as"
                " with 4.",
                "train_loss", _at("local_sgd", K=4, H=16), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "With 32 clients and H=16, slow momentum ends with less than half the loss of"
                " Local SGD.",
                "train_loss", _at("slowmo", K=32, H=16), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "With 32 clients and H=16, post-local SGD ends with less than half the loss of"
                " Local SGD.",
                "train_loss", _at("post_local_sgd", K=32, H=16), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "With 32 clients, Local SGD is less accurate with H=16 than with H=1, by a"
                " factor of more than 1.01.",
                "test_accuracy",
                _at("local_sgd", K=32, H=16), _at("local_sgd", K=32, H=1), 1 / 1.01,
            ),
            Finding(
                "With 32 clients and H=16, slow momentum is more accurate than Local SGD, by a"
                " factor of more than 1.01.",
                "test_accuracy",
                _at("local_sgd", K=32, H=16), _at("slowmo", K=32, H=16), 1 / 1.01,
            ),
        ),
        panel="K",
        tuned="lr",
        tuned_by="train_loss",
        arguments="strategy.momentum=0.9 strategy.nesterov=true",
    ),
    "linear_speedup": Experiment(
        "lr",
        "local_steps",
        ("local_steps", "rounds_to_target", "train_loss"),
        (
            Finding(
                "On IID data, 4 clients need less than a third of the steps of one client.",
                "local_steps", _many(4), _many(1), 1 / 3,
            ),
            Finding(
                "On IID data, 16 clients need less than an eighth of the steps of one client.",
                "local_steps", _many(16), _many(1), 1 / 8,
            ),
            Finding(
                "On IID data with the learning rate fixed at 0.04, one client needs less than"
                " twice the steps of 16 clients.",
                "local_steps", _many(1, lr="0.04"), _many(16, lr="0.04"), 2,
            ),
            Finding(
                "On IID data with the learning rate fixed at 0.32, 16 clients reach the target"
                " in less than a twentieth of the steps after which the runs of one client end.",
                "local_steps", _many(16, lr="0.32"), _many(1, lr="0.32"), 1 / 20,
            ),
            Finding(
                "On non-IID data with VRL-SGD, 16 clients need less than an eighth of the steps"
                " of one client.",
                "local_steps", _apart(16, "vrl_sgd"), _apart(1, "vrl_sgd"), 1 / 8,
            ),
            Finding(
                "On non-IID data with Local SGD, 16 clients need less than an eighth of the"
                " steps of one client.",
                "local_steps", _apart(16, "local_sgd"), _apart(1, "local_sgd"), 1 / 8,
            ),
        ),
        panel="strategy",
        tuned="lr",
        tuned_by="local_steps",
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
    **COMPARISONS,
}  # fmt: skip
