import torch

import fedlocal


class Stateful(fedlocal.Method):
    def setup_server(self, server):
        server.state["sgd"] = torch.optim.SGD(server.model.parameters(), 1.0, 0.5)

    def setup_client(self, client):
        adam = torch.optim.Adam(client.model.parameters(), self.lr)
        schedule = torch.optim.lr_scheduler.MultiStepLR(adam, [1, 6], 0.5)
        client.state.update(adam=adam, schedule=schedule, rounds=[])

    def train(self, client, message):
        client.model.load_state_dict(message)
        for x, y in client.batches():
            client.state["adam"].zero_grad()
            client.loss(client.model(x), y).backward()
            client.state["adam"].step()
        client.state["schedule"].step()
        client.state["rounds"].append(client.round)
        return client.model.state_dict()

    def aggregate(self, server, replies):
        models = [reply for _, reply in replies]
        for name, tensor in server.model.named_parameters():
            tensor.grad = tensor.detach() - sum(model[name] for model in models) / len(models)
        server.state["sgd"].step()


class Personal(fedlocal.Method):
    keeps_models = True

    def broadcast(self, server, client_id):
        return None
