"""Figures, tables and findings of the experiments."""

import pandas as pd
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
    """Put the kind of a split and its parameter into one setting, and batch normalisation too."""
    alpha, partition = results["partition.alpha"], results["partition"]
    split = partition.where(alpha == "-", partition + "(" + alpha + ")")
    normalised = results["model.batch_norm"] == "true"
    strategy = results.strategy.where(~normalised, results.strategy + ", batch norm")
    rest = results.drop(columns=["partition", "partition.alpha", "model.batch_norm"])
    return rest.assign(split=split, strategy=strategy)


def beside_each_period(results: pd.DataFrame) -> pd.DataFrame:
    """Repeat the rows of the method that synchronises at every step for each H of the others."""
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
        ("speed_up", "speed_up_in_theory"),
        (
            Finding(
                "16 clients with H=4 are more than 5 times as fast as one client with H=1.",
                "speed_up", _speed(1, 1), _speed(16, 4), 0.2,
            ),
            Finding(
                "16 clients: H=4 is faster than H=1.",
                "speed_up", _speed(16, 1), _speed(16, 4),
            ),
            Finding(
                "16 clients: H=4 is more than 1.5 times as fast as H=64.",
                "speed_up", _speed(16, 64), _speed(16, 4), 1 / 1.5,
            ),
            Finding(
                "One client: H=64 is not slower than H=4.",
                "speed_up", _speed(1, 4), _speed(1, 64),
            ),
        ),
        panel="batch_size",
        kept=("sim_seconds_to_target", "local_steps"),
        tuned="lr",
        tuned_by="sim_seconds_to_target",
        derive=with_speed_up,
        arguments="dataset.path=w8a",
        unmeasured=("speed_up_in_theory",),
    ),
    "async_speedup": Experiment(
        "clock.spread",
        "sim_seconds_to_target",
        ("sim_seconds_to_target", "local_steps"),
        (
            Finding(
                "Equally fast clients, H=16: without waiting it takes at most 1.3 times as long.",
                "sim_seconds_to_target",
                _spread("async_local_sgd", 0), _spread("local_sgd", 0), 1.3,
            ),
            Finding(
                "H=16 and a spread of 1: it takes less than half of the time.",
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
                "Non-identical data, H=20: the loss of VRL-SGD is below half of Local SGD's.",
                "train_loss", _vrl("vrl_sgd", 20), _vrl("local_sgd", 20), 0.5,
            ),
            Finding(
                "Non-identical data: VRL-SGD with H=20 is within 1.5 times of synchronous SGD"
                " (H=1).",
                "train_loss", _vrl("vrl_sgd", 20), _vrl("local_sgd", 1), 1.5,
            ),
            Finding(
                "Identical data, H=20: Local SGD is within 1.2 times of VRL-SGD.",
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
                "Non-identical data: the loss of VRL-SGD is below 0.8 of Local SGD's.",
                "train_loss",
                _on("vrl_sgd", "label_blocks"), _on("local_sgd", "label_blocks"), 0.8,
            ),
            Finding(
                "Non-identical data: VRL-SGD is within 1.2 times of synchronous SGD.",
                "train_loss",
                _on("vrl_sgd", "label_blocks"), _on("minibatch_sgd", "label_blocks"), 1.2,
            ),
            Finding(
                "Identical data: Local SGD is within 1.2 times of synchronous SGD.",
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
                "Blocks of characters, H=5: VRL-SGD ends with a lower loss than Local SGD.",
                "train_loss", _vrl("vrl_sgd", 5), _vrl("local_sgd", 5),
            ),
            Finding(
                "Blocks of characters: VRL-SGD with H=5 is within 1.02 times of synchronous SGD"
                " (H=1).",
                "train_loss", _vrl("vrl_sgd", 5), _vrl("local_sgd", 1), 1.02,
            ),
            Finding(
                "Speakers, H=5: Local SGD is within 1.02 times of synchronous SGD.",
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
                "Identical data: compressed in both directions, the accuracy is within 1 % of that"
                " without compression.",
                "test_accuracy", _on("local_sgd", "iid"), _on("double_compression", "iid"), 1.01,
            ),
            Finding(
                "The same on Dirichlet(0.1) data.",
                "test_accuracy",
                _on("local_sgd", "dirichlet"), _on("double_compression", "dirichlet"), 1.01,
            ),
            Finding(
                "Identical data: the mean accuracy is 0.95 after less than a tenth of the megabytes"
                " of Local SGD.",
                "way", _on("double_compression", "iid"), _on("local_sgd", "iid"), 0.1,
            ),
            Finding(
                "The same on Dirichlet(0.1) data.",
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
                "Identical data: without error feedback the loss is more than twice as high.",
                "train_loss", _feedback(True, 0), _feedback(False, 0), 0.5,
            ),
            Finding(
                "The same with momentum.",
                "train_loss", _feedback(True, 0.9), _feedback(False, 0.9), 0.5,
            ),
            Finding(
                "The same on Dirichlet(0.1) data, without momentum.",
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
                "Identical data: CoCoD-SGD reaches a mean train loss of 0.1 in less than 0.7 of the"
                " time of Local SGD.",
                "way", _on("cocod_sgd", "iid"), _on("local_sgd", "iid"), 0.7,
            ),
            Finding(
                "The same with Overlap-Local-SGD.",
                "way", _on("overlap_local_sgd", "iid"), _on("local_sgd", "iid"), 0.7,
            ),
            Finding(
                "Identical data: after the same steps the loss of CoCoD-SGD is within 1.2 times of"
                " Local SGD's.",
                "train_loss", _on("cocod_sgd", "iid"), _on("local_sgd", "iid"), 1.2,
            ),
            Finding(
                "The same with Overlap-Local-SGD.",
                "train_loss", _on("overlap_local_sgd", "iid"), _on("local_sgd", "iid"), 1.2,
            ),
            Finding(
                "Dirichlet(0.1) data: Overlap-Local-SGD ends with a lower loss than CoCoD-SGD.",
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
                "Local SGD takes more than 1.2 times as long with exponential steps as with equal"
                " ones.",
                "sim_seconds_to_target",
                _random("local_sgd", 0.99), _random("local_sgd", 0), 1 / 1.2,
            ),
            Finding(
                "CoCoD-SGD takes less than 1.1 times as long with exponential steps as with equal"
                " ones.",
                "sim_seconds_to_target",
                _random("cocod_sgd", 0), _random("cocod_sgd", 0.99), 1.1,
            ),
            Finding(
                "Exponential steps: CoCoD-SGD takes less than 0.7 of the time of Local SGD.",
                "sim_seconds_to_target", _random("cocod_sgd", 0), _random("local_sgd", 0), 0.7,
            ),
            Finding(
                "The same with Overlap-Local-SGD.",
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
                "Copies of half of the data reduce the loss to less than half.",
                "train_loss", _copies(0.5, "none"), _copies(0, "none"), 0.5,
            ),
            Finding(
                "They raise the gradient diversity.",
                "gradient_diversity", _copies(0, "none"), _copies(0.5, "none"),
            ),
            Finding(
                "Without copies, a lost client costs accuracy: by a factor of more than 1.05.",
                "test_accuracy", _copies(0, "dead"), _copies(0, "none"), 1 / 1.05,
            ),
            Finding(
                "With an eighth of the data copied, it costs less than 2 % of the accuracy.",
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
                "On a ring, the loss with H=20 is more than twice that with H=1.",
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
                "Identical data: H=5 reaches a train loss of 0.3 in less than half of the time of"
                " H=1.",
                "sim_seconds_to_target", _period(5, "iid"), _period(1, "iid"), 0.5,
            ),
            Finding(
                "The same on Dirichlet(0.1) data.",
                "sim_seconds_to_target", _period(5, "dirichlet"), _period(1, "dirichlet"), 0.5,
            ),
            Finding(
                "Dirichlet(0.1) data: after equally many steps H=20 ends at more than twice the"
                " loss of H=1.",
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
                "Identical data: alpha = 0.2 ends with a lower loss than 0.1.",
                "train_loss", _coupled(0.2, "iid"), _coupled(0.1, "iid"),
            ),
            Finding(
                "Identical data: alpha = 0.2 ends with a lower loss than 0.22.",
                "train_loss", _coupled(0.2, "iid"), _coupled(0.22, "iid"),
            ),
            Finding(
                "Dirichlet(0.1) data: alpha = 0.2 ends with a lower loss than 0.1.",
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
                "A period of 10 reaches a train loss of 0.3 in less than 0.7 of the time of 1.",
                "sim_seconds_to_target", _at("local_sgd", H=10), _at("local_sgd", H=1), 0.7,
            ),
            Finding(
                "It ends at more than 1.1 times the loss.",
                "train_loss", _at("local_sgd", H=1), _at("local_sgd", H=10), 1 / 1.1,
            ),
            Finding(
                "AdaComm from a period of 10 follows the lowest of the constant periods: its"
                " largest ratio to it is below 0.9 of that of a constant 10.",
                "excess", _at("adacomm", H=10), _at("local_sgd", H=10), 0.9,
            ),
            Finding(
                "It ends within 1.1 times of the loss with a period of 1.",
                "train_loss", _at("adacomm", H=10), _at("local_sgd", H=1), 1.1,
            ),
            Finding(
                "AdaComm from a period of 50 follows it as closely as from 10, within 5 %.",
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
                "CHOCO-SGD has a mean accuracy of 0.95 after less than a tenth of the megabytes of"
                " uncompressed gossip.",
                "way", _at("choco_sgd"), _at("d_pasgd"), 0.1,
            ),
            Finding(
                "The same with SPARQ-SGD.",
                "way", _at("sparq_sgd"), _at("d_pasgd"), 0.1,
            ),
            Finding(
                "The accuracy of CHOCO-SGD ends within 1 % of that of uncompressed gossip.",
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
                "32 clients: the loss of Local SGD with H=16 is more than twice that with H=1.",
                "train_loss", _at("local_sgd", K=32, H=1), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "H=16: the loss of Local SGD with 32 clients is more than twice that with 4.",
                "train_loss", _at("local_sgd", K=4, H=16), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "32 clients, H=16: slow momentum ends with less than half of the loss of Local"
                " SGD.",
                "train_loss", _at("slowmo", K=32, H=16), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "The same with post-local SGD.",
                "train_loss", _at("post_local_sgd", K=32, H=16), _at("local_sgd", K=32, H=16), 0.5,
            ),
            Finding(
                "32 clients: Local SGD is less accurate with H=16 than with H=1, by a factor of"
                " more than 1.01.",
                "test_accuracy",
                _at("local_sgd", K=32, H=16), _at("local_sgd", K=32, H=1), 1 / 1.01,
            ),
            Finding(
                "32 clients, H=16: slow momentum is more accurate than Local SGD.",
                "test_accuracy", _at("local_sgd", K=32, H=16), _at("slowmo", K=32, H=16),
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
                "Identical data: 4 clients take less than a third of the steps of one.",
                "local_steps", _many(4), _many(1), 1 / 3,
            ),
            Finding(
                "Identical data: 16 clients take less than an eighth of the steps of one.",
                "local_steps", _many(16), _many(1), 1 / 8,
            ),
            Finding(
                "Identical data and a step size of 0.04 for all: 16 clients take more than half of"
                " the steps of one.",
                "local_steps", _many(1, lr="0.04"), _many(16, lr="0.04"), 2,
            ),
            Finding(
                "Identical data and a step size of 0.32 for all: 16 clients are there after less"
                " than a twentieth of the steps at which the runs of one end.",
                "local_steps", _many(16, lr="0.32"), _many(1, lr="0.32"), 1 / 20,
            ),
            Finding(
                "Non-identical data: 16 clients with VRL-SGD take less than an eighth of the steps"
                " of one.",
                "local_steps", _apart(16, "vrl_sgd"), _apart(1, "vrl_sgd"), 1 / 8,
            ),
            Finding(
                "The same with Local SGD.",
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
                f"Dirichlet(0.1) data: `{name}` is more accurate than `local_sgd`.",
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
                f"Dirichlet(0.1) data: `{name}` is more accurate than `local_sgd`.",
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
                "Identical data, no attack: the median is within 3 % of the mean.",
                "test_accuracy",
                _rule("none", "none", "iid"), _rule("median", "none", "iid"), 1.03,
            ),
            Finding(
                "Identical data, `gaussian`: the median is more accurate than the mean.",
                "test_accuracy",
                _rule("none", "gaussian", "iid"), _rule("median", "gaussian", "iid"),
            ),
            Finding(
                "Non-identical data, no attack: the median loses more than a tenth of the mean's"
                " accuracy.",
                "test_accuracy", _rule("median", "none"), _rule("none", "none"), 0.9,
            ),
            Finding(
                "The same: Krum loses more than half of it.",
                "test_accuracy", _rule("krum", "none"), _rule("none", "none"), 0.5,
            ),
            Finding(
                "Non-identical data, `mimic`: the mean is within 3 % of that without an attack.",
                "test_accuracy", _rule("none", "none"), _rule("none", "mimic"), 1.03,
            ),
            Finding(
                "The same: the median is less accurate than without an attack.",
                "test_accuracy", _rule("median", "mimic"), _rule("median", "none"),
            ),
            Finding(
                "The same: with buckets the median is more than 1.2 times as accurate.",
                "test_accuracy",
                _rule("median", "mimic"), _rule("median", "mimic", before="[bucketing]"), 1 / 1.2,
            ),
            Finding(
                "Non-identical data, `sign_flip`: the geometric median is more accurate than the"
                " mean.",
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
                "Two classes a client: training alone is more accurate than FedAvg.",
                "client_accuracy_mean",
                _own("fedavg", "classes_per_client"), _own("local_only", "classes_per_client"),
            ),
            Finding(
                "Dirichlet(1): FedAvg is more than 1.1 times as accurate as training alone.",
                "client_accuracy_mean",
                _own("local_only", "dirichlet(1)"), _own("fedavg", "dirichlet(1)"), 1 / 1.1,
            ),
            *(
                Finding(
                    f"Dirichlet(0.1): `{name}` is more accurate than `fedavg`.",
                    "client_accuracy_mean",
                    _own("fedavg", "dirichlet(0.1)"), _own(name, "dirichlet(0.1)"),
                )
                for name in ("fine_tuned", "ditto", "apfl", "pfedme", "per_fedavg", "moon")
            ),
            Finding(
                "Dirichlet(0.1): `ditto` is more accurate than `fine_tuned`.",
                "client_accuracy_mean",
                _own("fine_tuned", "dirichlet(0.1)"), _own("ditto", "dirichlet(0.1)"),
            ),
            Finding(
                "Dirichlet(0.1): `ditto` serves the worst tenth better than `fedavg`.",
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
                "H=10: the loss of DiLoCo is within 2 % of that of AdamW.",
                "test_loss", _at("diloco", H=10), _at("adamw", H=10), 1.02,
            ),
            Finding(
                "The same with H=100.",
                "test_loss", _at("diloco", H=100), _at("adamw", H=100), 1.02,
            ),
            *(
                Finding(
                    f"H=50: the loss of {label} is within 2 % of that of DiLoCo.",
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
                f"{label} ends a million times nearer to the minimum than FedAvg.",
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
                "140 clients: the accuracy with an epsilon of 4 is within 5 % of that with 64.",
                "test_accuracy", _private(140, 64), _private(140, 4), 1.05,
            ),
            Finding(
                "An epsilon of 1: 140 clients are more than 1.5 times as accurate as 35.",
                "test_accuracy", _private(35, 1), _private(140, 1), 1 / 1.5,
            ),
            Finding(
                "35 clients lose more than a tenth of the accuracy with an epsilon of 2.",
                "test_accuracy", _private(35, 2), _private(35, 64), 0.9,
            ),
        ),
    ),
}  # fmt: skip
