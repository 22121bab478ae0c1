# FedGKD: the mean of the last global models is the clients' teacher.
# Needs no extras.
#
#   fedlocal -m strategy=fedavg,examples.fedgkd.FedGKD rounds=10 \
#       +per_strategy.examples.fedgkd.FedGKD.strategy.gamma=0.5

from copy import deepcopy
from dataclasses import dataclass

import torch
from torch.nn import functional as F

import fedlocal


@dataclass
class FedGKD(fedlocal.Method):
    gamma: float = 0.2
    past_models: int = 5

    def setup_server(self, server):
        server.state["past"] = [deepcopy(server.model.state_dict())]

    def broadcast(self, server, client_id):
        past, teacher = server.state["past"], deepcopy(server.model.state_dict())
        for name, value in teacher.items():
            # A mean would round frozen weights, and they would then count as sent.
            if value.is_floating_point() and not all(one[name].equal(value) for one in past):
                teacher[name] = torch.stack([one[name] for one in past]).mean(0)
        return {"model": server.model.state_dict(), "teacher": teacher}

    def train(self, client, message):
        teacher = deepcopy(client.model).eval()
        teacher.load_state_dict(message["teacher"])
        client.model.load_state_dict(message["model"])
        optimizer = client.optimizer()
        for x, y in client.batches():
            with torch.no_grad():
                soft = teacher(x).softmax(1)
            logits = client.model(x)
            distance = F.kl_div(logits.log_softmax(1), soft, reduction="batchmean")
            optimizer.zero_grad()
            (client.loss(logits, y) + self.gamma / 2 * distance).backward()
            optimizer.step()
            client.log(distance=distance)
        return client.model.state_dict()

    def aggregate(self, server, replies):
        super().aggregate(server, replies)
        past = [*server.state["past"], deepcopy(server.model.state_dict())]
        server.state["past"] = past[-self.past_models :]
