"""Ortiz et al. Trade-offs of Local SGD at Scale. https://arxiv.org/abs/2110.08133."""

from experiment import Claim, Experiment, Finding, select

LOCAL_STEPS = {
    clients: Finding(
        f"With {clients} clients, H=16 is less accurate than H=1.",
        "test_accuracy",
        select(strategy="local_sgd", K=clients, H=16),
        select(strategy="local_sgd", K=clients, H=1),
        margin=0,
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
    )
    for clients in (8, 64)
}

EXPERIMENTS = {
    "scale_accuracy": Experiment(
        x="K",
        y="test_accuracy",
        columns=("test_accuracy", "train_loss", "round", "sim_seconds"),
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
        result="with 64 clients, {0.lower} at H=16 and {0.higher} at H=1: local steps change the"
        " accuracy by {0.interval}; limit 0",
        caveat="Fashion-MNIST for 20 epochs, with a scaled and untuned learning rate.",
    ),
    Claim(
        "Slow momentum raises the accuracy",
        "scale_accuracy",
        (SLOW_MOMENTUM[64],),
        result="with 64 clients, {0.lower} without it and {0.higher} with it: it loses"
        " {0.interval} of accuracy; limit 0",
        caveat="Only 36 rounds; with 8 clients and 288 rounds it is undecided. Slow momentum"
        " doubles the effective learning rate, which is not tuned.",
    ),
)
