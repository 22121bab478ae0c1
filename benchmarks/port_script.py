"""The plain FedAvg script of port.py, whose data and model its port uses too."""

import sys
from collections.abc import Callable
from copy import deepcopy
from math import cos, pi
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset
from torchvision import transforms

CLIENTS, SIZE, CLASSES = 8, 28, 10
PLAIN = transforms.Compose([transforms.ToTensor(), transforms.Normalize(0.5, 0.25)])
AUGMENTED = transforms.Compose(
    [transforms.RandomCrop(SIZE, padding=2), transforms.RandomHorizontalFlip(), PLAIN]
)


class Images(Dataset[tuple[Tensor, int]]):
    """Noisy images whose brightness is their class, read as torchvision reads MNIST."""

    def __init__(self, count: int, seed: int, transform: Callable[[Any], Tensor]) -> None:
        rng = np.random.default_rng(seed)
        self.targets = rng.integers(CLASSES, size=count)
        noise = rng.integers(128, size=(count, SIZE, SIZE))
        self.data = (noise + 12 * self.targets[:, None, None]).astype(np.uint8)
        self.transform = transform

    def __len__(self) -> int:
        return len(self.data)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return self.transform(Image.fromarray(self.data[index])), int(self.targets[index])


def load_data() -> tuple[list[Images], list[Images], Images]:
    """Return the clients' training sets, their test sets, and the global test set."""
    train = [Images(160 + 32 * k, k, AUGMENTED) for k in range(CLIENTS)]
    tests = [Images(60, CLIENTS + k, PLAIN) for k in range(CLIENTS)]
    return train, tests, Images(1000, 2 * CLIENTS, PLAIN)


def create_model() -> nn.Module:
    """Return two convolutions with BatchNorm."""
    layers = list[nn.Module]()
    for inputs, outputs in (1, 8), (8, 16):
        layers += nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs)
        layers += nn.ReLU(), nn.MaxPool2d(2)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(16 * (SIZE // 4) ** 2, CLASSES))


@torch.no_grad()
def measure_accuracy(model: nn.Module, examples: Images) -> float:
    """Return the share of correct predictions."""
    model.eval()
    batches = DataLoader(examples, 256)
    return sum(int((model(x).argmax(1) == y).sum()) for x, y in batches) / len(examples)


def train_federated(rounds: int) -> None:
    """Train half of the clients for one epoch in each round."""
    train, tests, test = load_data()
    model, rng = create_model(), np.random.default_rng(0)
    for index in range(rounds):
        cohort = [train[k] for k in rng.choice(CLIENTS, CLIENTS // 2, replace=False)]
        total = dict.fromkeys(model.state_dict(), torch.zeros(()))
        for examples in cohort:
            local = deepcopy(model).train()
            rate = 0.05 * (1 + cos(pi * index / rounds)) / 2
            optimizer = torch.optim.SGD(local.parameters(), rate, momentum=0.9)
            for x, y in DataLoader(examples, 32, shuffle=True):
                optimizer.zero_grad()
                nn.functional.cross_entropy(local(x), y).backward()
                optimizer.step()
            share = len(examples) / sum(map(len, cohort))
            total = {key: total[key] + share * one for key, one in local.state_dict().items()}
        model.load_state_dict(total)
        if (index + 1) % 5 == 0:
            print(index + 1, [measure_accuracy(model, one) for one in (test, *tests)])


if __name__ == "__main__":
    train_federated(int(sys.argv[1]))
