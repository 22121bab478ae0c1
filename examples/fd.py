# Federated distillation: clients keep their models, and exchange mean logits by class.
# Needs no extras.
#
#   fedlocal -m strategy=fedavg,examples.fd.FD evaluate.clients=true rounds=10

from dataclasses import dataclass

import torch
from torch.nn import functional as F

import fedlocal


@dataclass
class FD(fedlocal.Method):
    gamma: float = 1.0
    keeps_models = True

    def setup_server(self, server):
        server.state["logits"] = {}  # by client, then by class

    def broadcast(self, server, client_id):
        others = {}
        for sender, by_class in server.state["logits"].items():
            if sender != client_id:
                for label, logits in by_class.items():
                    others.setdefault(label, []).append(logits)
        return {label: torch.stack(rows).mean(0) for label, rows in others.items()}

    def train(self, client, teachers):
        optimizer, seen = client.optimizer(), {}
        for x, y in client.batches():
            logits = client.model(x)
            loss = client.loss(logits, y)
            for label in y.unique().tolist():
                rows = logits[y == label]
                seen.setdefault(label, []).append(rows.detach())
                if label in teachers:
                    soft = teachers[label].softmax(0).expand_as(rows)
                    loss = loss + self.gamma * F.cross_entropy(rows, soft, reduction="sum") / len(y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        return {label: torch.cat(rows).mean(0) for label, rows in seen.items()}

    def aggregate(self, server, replies):
        server.state["logits"].update(replies)
