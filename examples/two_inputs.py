# A method whose hooks read examples with two inputs from disk.
# Needs no extras.
#
#   python examples/two_inputs.py

from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import nn

import fedlocal


class Visits(torch.utils.data.Dataset):
    def __init__(self, folder):
        self.files = sorted(Path(folder).glob("*.safetensors"))

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        return load_file(self.files[index])


class TwoInputs(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        optimizer = client.optimizer()
        for batch in client.batches():
            optimizer.zero_grad()
            logits = client.model(batch["scan"], batch["labs"])
            nn.functional.cross_entropy(logits, batch["label"]).backward()
            optimizer.step()
        return client.model.state_dict()

    def evaluate(self, model, batches):
        pairs = [(model(batch["scan"], batch["labs"]), batch["label"]) for batch in batches]
        logits, labels = map(torch.cat, zip(*pairs, strict=True))
        accuracy = (logits.argmax(1) == labels).double().mean()
        return {"loss": nn.functional.cross_entropy(logits, labels), "accuracy": accuracy}


def write_visits(folder, count):
    Path(folder).mkdir(parents=True, exist_ok=True)
    for index in range(count):
        scan, labs = torch.randn(4), torch.randn(3)
        visit = {"scan": scan, "labs": labs, "label": (scan[0] * labs[0] > 0).long()}
        save_file(visit, f"{folder}/{index:04}.safetensors")
    return Visits(folder)


if __name__ == "__main__":
    torch.manual_seed(0)
    test, *sites = [write_visits(f"data/toy/visits/{name}", 40) for name in ("test", "a", "b")]
    method = TwoInputs(lr=0.5, period=5)
    result = fedlocal.simulate(nn.Bilinear(4, 3, 2), sites, method, 5, 8, test=test, stream=True)
    print(f"test accuracy: {result.history[-1]['test_accuracy']:.3f}")
