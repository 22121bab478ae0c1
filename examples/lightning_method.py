# Train a LightningModule with its own training_step and optimizer, for one epoch in each round.
# Needs the package lightning.
#
#   fedlocal strategy=examples.lightning_method.WithLightning \
#       model=examples.lightning_method.Classifier \
#       K=4 partition.alpha=1 period=epochs lr=0.01 rounds=5

import logging
import math

import lightning
import torch
from torch import nn

import fedlocal

logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)


class Classifier(lightning.LightningModule):
    def __init__(self, input_shape, num_outputs):
        super().__init__()
        hidden = nn.Linear(math.prod(input_shape), 64)
        self.net = nn.Sequential(nn.Flatten(), hidden, nn.ReLU(), nn.Linear(64, num_outputs))
        self.lr = 0.001

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch, batch_index):
        x, y = batch
        return nn.functional.cross_entropy(self(x), y, label_smoothing=0.1)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), self.lr)


class WithLightning(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        client.model.lr = client.lr
        trainer = lightning.Trainer(
            max_steps=len(client.batches()),
            accelerator=client.device.type,
            devices=[client.device.index] if client.device.index else 1,
            barebones=True,
        )
        trainer.fit(client.model, client.loader())
        # Lightning leaves the model on the CPU.
        return client.model.to(client.device).state_dict()
