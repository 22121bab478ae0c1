"""Datasets that record their reads, and folders of small images."""

import os
import random

import numpy as np
import torch
from PIL import Image
from torch.utils.data import Dataset

import fedlocal
from tests.support.methods.problem import BATCH, SEED, create_mlp


class Noisy(Dataset):
    """Adds a number from each global generator to the inputs."""

    def __init__(self, x, y, noise=0.0, lists_labels=False):
        self.x, self.y, self.noise, self.reads, self.process = x, y, noise, 0, os.getpid()
        if lists_labels:
            self.targets = y.tolist()

    def __len__(self):
        return len(self.y)

    def __getitem__(self, index):
        self.reads += 1
        drawn = torch.rand(1).item() + np.random.rand() + random.random()
        return self.x[index] + self.noise * drawn, self.y[index]


def simulate(strategy, clients, model=None, **given):
    given = {"rounds": 2, "batch_size": BATCH, "seed": SEED, "device": "cpu"} | given
    return fedlocal.simulate(model or create_mlp(), clients, strategy, progress=False, **given)


def write_images(folder, count=8, size=(12, 10), seed=0, classes=("cat", "dog", "fox")):
    rng = np.random.default_rng(seed)
    for number, name in enumerate(classes):
        (folder / name).mkdir(parents=True)
        for index in range(count):
            pixels = rng.integers(60 * number, 130 + 60 * number, (*size, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / name / f"{index}.jpg")
    return folder
