# FedAvg with all three hooks of a round, compared with the built-in method.
# Needs no extras.
#
#   fedlocal -m strategy=fedavg,examples.fedavg_method.FedAvg rounds=10

import torch

import fedlocal


def widen(tensor):
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


class FedAvg(fedlocal.Method):
    def broadcast(self, server, client_id):
        return server.model.state_dict()

    def train(self, client, message):
        client.model.load_state_dict(message)
        optimizer = client.optimizer()
        for x, y in client.batches():
            optimizer.zero_grad()
            loss = client.loss(client.model(x), y)
            loss.backward()
            optimizer.step()
            client.log(loss=loss)
        return client.model.state_dict()

    def aggregate(self, server, replies):
        total = sum(server.num_examples[k] for k in server.selected)
        weights, change = server.model.state_dict(), {}
        for client_id, reply in replies:
            share = server.num_examples[client_id] / total
            for name, value in reply.items():
                change[name] = change.get(name, 0) + share * (widen(value) - widen(weights[name]))
        for name, value in weights.items():
            mean = widen(value) + change[name]
            weights[name] = mean if value.is_floating_point() else mean.round()
        server.model.load_state_dict(weights)
