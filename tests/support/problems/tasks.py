"""Seven small tasks whose batches are no plain pairs, and FedAvg and VRL-SGD as plain loops."""

from collections import OrderedDict
from copy import deepcopy
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import DataLoader, Dataset, Subset

SIZES = (4, 6)
COUNT = sum(SIZES)


@dataclass
class Task:
    model: nn.Module
    examples: object
    collate: object = None
    forward: object = None

    def load(self, rows, batch_size):
        return DataLoader(Subset(self.examples, rows), batch_size, collate_fn=self.collate)

    def split(self, batch_size):
        return [self.load(rows, batch_size) for rows in (range(SIZES[0]), range(SIZES[0], COUNT))]

    def compute_loss(self, model, batch):
        result = self.forward(model, batch) if self.forward else (model(*batch[:-1]), batch[-1])
        return F.cross_entropy(*result) if isinstance(result, tuple) else result


def draw(*shape):
    return torch.randn(*shape, dtype=torch.float64)


def draw_texts():
    return [(torch.randint(1, 12, (2 + row % 4,)), row % 2) for row in range(COUNT)]


def build_transformer():
    from transformers import BatchEncoding, BertConfig, BertForSequenceClassification

    def collate(examples):
        ids = pad_sequence([text for text, _ in examples], batch_first=True)
        labels = torch.tensor([label for _, label in examples])
        return BatchEncoding({"input_ids": ids, "attention_mask": ids.sign(), "labels": labels})

    config = BertConfig(
        vocab_size=12,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=8,
        max_position_embeddings=8,
        hidden_dropout_prob=0.0,
        attention_probs_dropout_prob=0.0,
    )
    model = BertForSequenceClassification(config)
    return Task(model, draw_texts(), collate, lambda m, batch: (m(**batch).logits, batch.labels))


def build_two_inputs():
    return Task(nn.Bilinear(3, 2, 2), [(draw(3), draw(2), row % 2) for row in range(COUNT)])


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.lstm = nn.Embedding(12, 3), nn.LSTM(3, 2)

    def forward(self, ids, lengths):
        packed = pack_padded_sequence(self.embedding(ids), lengths, enforce_sorted=False)
        return self.lstm(packed)[1][0][0]


def pad_texts(examples):
    texts, labels = zip(*examples, strict=True)
    return pad_sequence(texts), [*map(len, texts)], torch.tensor(labels)


def build_sequences():
    return Task(Recurrent(), draw_texts(), pad_texts)


@dataclass
class Graph:
    nodes: torch.Tensor
    edges: torch.Tensor
    pooling: torch.Tensor
    labels: torch.Tensor


class GraphNetwork(nn.Sequential):
    def forward(self, graph):
        return graph.pooling @ super().forward(graph.edges @ graph.nodes)


def build_graphs():
    def collate(graphs):
        nodes, edges, pooling, labels = zip(*(vars(one).values() for one in graphs), strict=True)
        edges = torch.block_diag(*edges).to_sparse()
        return Graph(torch.cat(nodes), edges, torch.block_diag(*pooling), torch.cat(labels))

    sizes = [2 + row % 3 for row in range(COUNT)]
    graphs = [
        Graph(draw(n, 3), draw(n, n).relu(), draw(1, n), torch.tensor([n % 2])) for n in sizes
    ]
    model = GraphNetwork(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))
    model[0].requires_grad_(False)
    return Task(model, graphs, collate, lambda m, graph: (m(graph), graph.labels))


def compute_elbo(model, x):
    mean, log_variance = model["encoder"](x).chunk(2, 1)
    z = mean + torch.randn_like(mean) * (log_variance / 2).exp()
    divergence = (mean.square() + log_variance.exp() - log_variance - 1).mean() / 2
    return F.mse_loss(model["decoder"](z), x) + divergence


def build_vae():
    model = nn.ModuleDict({"encoder": nn.Linear(5, 4), "decoder": nn.Linear(2, 5)})
    return Task(model, [*draw(COUNT, 5)], forward=compute_elbo)


def compute_detection_loss(model, batch):
    return sum(model.train()(*batch).values())


def build_detection():
    from torchvision.models.detection import FCOS, anchor_utils, fcos

    backbone = nn.Sequential(OrderedDict(conv=nn.Conv2d(3, 4, 4, 4), norm=nn.BatchNorm2d(4)))
    backbone.out_channels = 4
    model = FCOS(
        *(backbone, 2, 24, 32),
        anchor_generator=anchor_utils.AnchorGenerator(((8,),), ((1.0,),)),
        head=fcos.FCOSHead(4, 1, 2, num_convs=0),
    )
    boxes = torch.tensor([[1.0, 2, 14, 15], [8, 9, 20, 22]], dtype=torch.float64)
    counts = [1 + row % 2 for row in range(COUNT)]
    examples = [
        (draw(3, 24, 24 + n), {"boxes": boxes[:n], "labels": torch.arange(n)}) for n in counts
    ]
    return Task(
        model, examples, lambda rows: tuple(zip(*rows, strict=True)), compute_detection_loss
    )


class Scans(Dataset):
    def __init__(self):
        self.images = draw(COUNT, 1, 4, 4)

    def __len__(self):
        return COUNT

    def __getitem__(self, row):
        image = self.images[row].rot90(np.random.randint(4), (1, 2))
        return {"image": image, "mask": (image[0] > 0).long(), "file": f"{row}.nii"}


def segment(model, batch):
    return model(batch["image"]), batch["mask"]


def build_segmentation():
    return Task(nn.Conv2d(1, 2, 3, padding=1), Scans(), forward=segment)


EXACT = ("transformer", "two_inputs", "sequences", "graphs", "detection")
NAMES = (*EXACT, "vae", "segmentation")


def build(name):
    torch.manual_seed(0)
    task = globals()[f"build_{name}"]()
    task.model.double()
    return task


def train_plainly(task, lr, period, rounds, shares, corrects_drift):
    """Return the global model after full-batch steps; `corrects_drift` gives VRL-SGD."""
    server = deepcopy(task.model)
    drifts = [{name: 0.0 for name, _ in server.named_parameters()} for _ in SIZES]
    for _ in range(rounds):
        states = []
        for loader, drift in zip(task.split(COUNT), drifts, strict=True):
            model = deepcopy(server).train()
            for _ in range(period):
                model.zero_grad()
                task.compute_loss(model, next(iter(loader))).backward()
                for name, weight in model.named_parameters():
                    if weight.grad is not None:
                        weight.data -= lr * (weight.grad - drift[name])
            states.append(model.state_dict())
        first, second = states
        mean = {k: first[k] + shares[1] / sum(shares) * (second[k] - first[k]) for k in first}
        server.load_state_dict(mean)
        for state, drift in zip(states, drifts, strict=True):
            for name in drift if corrects_drift else ():
                drift[name] = drift[name] + (mean[name] - state[name]) / (lr * period)
    return server
