"""Ortiz et al. Trade-offs of Local SGD at Scale. https://arxiv.org/abs/2110.08133."""

from experiment import Claim, Experiment, Finding, select

LOCAL_STEPS = {
    clients: Finding(
        f"With {clients} clients, H=16 is less accurate than H=1.",
        "test_accuracy",
        select(strategy="local_sgd", K=clients, H=16),
        select(strategy="local_sgd", K=clients, H=1),
        margin=0,
        summary=f"accuracy {{lower:.3f}} with H=16 and {{higher:.3f}} with H=1, at K={clients}",
    )
    for clients in (8, 64)
}
SLOW_MOMENTUM = {
    clients: Finding(
        f"With {clients} clients and H=16, Local SGD is less accurate than slow momentum.",
        "test_accuracy",
        select(strategy="local_sgd", K=clients, H=16),
        select(strategy="slowmo", K=clients, H=16),
        margin=0,
        summary=f"accuracy {{higher:.3f}} with it and {{lower:.3f}} without it, at K={clients}",
        # The two sides differ in their effective learning rates too, and neither is tuned.
        is_testable=False,
    )
    for clients in (8, 64)
}

EXPERIMENTS = {
    "scale_accuracy": Experiment(
        x="K",
        y="test_accuracy",
        metrics=("test_accuracy", "train_loss", "round", "sim_seconds"),
        findings=(*LOCAL_STEPS.values(), *SLOW_MOMENTUM.values()),
        arguments="dataset.root=DIR",
        sweeps=("", "strategy=slowmo H=16"),
    ),
}
CLAIMS = (
    Claim(
        "Local steps cost accuracy with many clients",
        "scale_accuracy",
        (LOCAL_STEPS[64],),
        "The learning rate is scaled with K, and not tuned.",
    ),
    Claim(
        "Slow momentum raises the accuracy",
        "scale_accuracy",
        (SLOW_MOMENTUM[64],),
        "It ran for only 36 rounds, at a doubled and untuned effective rate.",
    ),
)
