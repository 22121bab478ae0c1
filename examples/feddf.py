# FedDF: the server distills the clients' models into the global model, on public data.
# Needs no extras.
#
#   fedlocal -m strategy=fedavg,examples.feddf.FedDF rounds=10 \
#       dataset.validation_fraction=0.2 +dataset.public_examples=200

from dataclasses import dataclass

import torch
from torch.nn import functional as F

import fedlocal


@dataclass
class FedDF(fedlocal.Method):
    distill_lr: float = 0.001
    distill_steps: int = 10
    distill_batch: int = 64

    def setup_server(self, server):
        if server.public is None:
            raise ValueError("FedDF needs public data: set dataset.public_examples")
        server.state["adam"] = torch.optim.Adam(server.model.parameters(), self.distill_lr)

    def aggregate(self, server, replies):
        replies, logits = dict(replies), 0
        for client_id, reply in replies.items():
            teacher = server.new_model(client_id).eval()
            teacher.load_state_dict(reply)
            with torch.no_grad():
                logits = logits + teacher(server.public) / len(replies)
        super().aggregate(server, replies.items())
        for _ in range(self.distill_steps):
            rows = torch.randperm(len(server.public))[: self.distill_batch]
            student = server.model(server.public[rows]).log_softmax(1)
            loss = F.kl_div(student, logits[rows].softmax(1), reduction="batchmean")
            server.state["adam"].zero_grad()
            loss.backward()
            server.state["adam"].step()
            server.log(distill_loss=loss)
