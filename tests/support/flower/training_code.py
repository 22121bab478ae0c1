"""A user's training function, `forward` and quantized model, which runs name in their settings."""

import torch
from torch import nn
from torch.nn import functional as F

import fedlocal


class WithLoader(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        optimizer = torch.optim.SGD(client.model.parameters(), client.lr)
        loader = self.get_loader(client)
        for _ in range(2):
            for x, y in loader:
                optimizer.zero_grad()
                F.cross_entropy(client.model(x), y).backward()
                optimizer.step()
        return client.model.state_dict()

    def get_loader(self, client):
        return client.loader()


class WithKeptLoader(WithLoader):
    def setup_client(self, client):
        client.state["loader"] = client.loader()

    def get_loader(self, client):
        return client.state["loader"]


def compute_micro_loss(model, batch):
    """Return a loss with class weights; refuse to train on more than three examples at once."""
    x, y = batch
    assert len(x) <= 3 or not model.training
    logits = model(x)
    return F.cross_entropy(logits, y, 1.0 + torch.arange(logits.shape[1]))


def create_linear(input_shape, num_outputs):
    return nn.Linear(3, num_outputs)


def create_quantized(input_shape, num_outputs, bits):
    from bitsandbytes.nn import Linear4bit, Linear8bitLt

    base = Linear8bitLt(64, 64, has_fp16_weights=False) if bits == 8 else Linear4bit(64, 64)
    return nn.Sequential(nn.Linear(*input_shape, 64), base.to("cpu"), nn.Linear(64, num_outputs))
