"""Scores of 0.8: a stated scoring, a metric that calls the model, and the objective with L2."""

import torch
from torch import nn

import fedlocal
from strategies import fedavg

x = torch.arange(200, dtype=torch.float64).square().sin().reshape(40, 5)
labels = x[:, :3].argmax(1)


def run(name, model, y, keys, **options):
    size = sum(parameter.numel() for parameter in model.parameters())
    weights = torch.arange(size).double().cos() / 2
    nn.utils.vector_to_parameters(weights, model.double().parameters())
    clients = [(x[:12], y[:12]), (x[12:28], y[12:28])]
    result = fedlocal.simulate(
        model, clients, fedavg(0.5, 2), 3, 4, test=(x[28:], y[28:]), device="cpu", **options
    )
    print(name, *(f"{result.history[-1][key]:.6f}" for key in keys.split()))


@fedlocal.ModelMetric
def measure_outputs(model, batches):
    outputs = torch.cat([model(inputs) for inputs, _ in batches])
    return {"mean": outputs.mean(), "largest": outputs.max()}


run(
    "probabilities",
    nn.Sequential(nn.Linear(5, 1), nn.Sigmoid()),
    (x[:, :1] > 0).double(),
    "test_loss test_accuracy test_auc",
    loss=nn.MSELoss(),
    metrics={"auc": fedlocal.AUROC()},
    scoring=fedlocal.Scoring(task="binary", outputs="probabilities"),
)
run("ignored", nn.Linear(5, 3), labels, "test_accuracy", scoring=fedlocal.Scoring(ignore_index=0))
metrics = {"outputs": measure_outputs}
run("model", nn.Linear(5, 3), labels, "test_outputs_mean test_outputs_largest", metrics=metrics)
run("objective", nn.Linear(5, 3), labels, "train_loss train_objective", l2=0.1)
