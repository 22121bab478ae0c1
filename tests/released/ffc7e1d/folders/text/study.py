import torch
from torch.utils.data import TensorDataset

import fedlocal


def load_records():
    x = (torch.arange(160, dtype=torch.float64).square() % 37 / 16 - 1).reshape(40, 4)
    columns = x, x > -0.5, x[:, :3].argmax(1)
    parts = slice(30), slice(30, None)
    return tuple(TensorDataset(*(one[rows] for one in columns)) for rows in parts)


def classify(model, batch):
    x, mask, y = batch
    return model(x * mask), y


class Damper:
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.scales = torch.ones(2, dtype=torch.float64)


class Damped(fedlocal.Method):
    def setup_client(self, client):
        client.state["damper"] = Damper(client.optimizer())
        client.state["view"] = client.state["damper"].scales[:1]

    def train(self, client, message):
        client.model.load_state_dict(message)
        damper = client.state["damper"]
        for x, y in client.batches():
            damper.optimizer.zero_grad()
            (damper.scales[0] * client.loss(client.model(x), y)).backward()
            damper.optimizer.step()
        client.state["view"].mul_(0.75)
        return client.model.state_dict()
