"""CPU time of a round of FedAvg on a small Transformers classifier, by a plain `DataLoader` loop's.

    uv run python benchmarks/any_batch.py [--rounds 11]

The model has the sizes of BERT-Tiny, with dropout. Texts have 8 to 64 tokens and are padded to the
longest of their batch. Both programs take one epoch a round in turns, and neither evaluates.
"""

import argparse
from copy import deepcopy
from dataclasses import dataclass, replace
from time import process_time
from typing import Any

import torch
from timing import about, heading, line, milliseconds, ratios
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import BertConfig, BertForSequenceClassification

import fedlocal
from fedlocal.slots.period import ConstantPeriod
from strategies import fedavg

CLIENTS, STEPS, BATCH, LR = 3, 10, 16, 0.01


def collate(examples: list[Any]) -> dict[str, torch.Tensor]:
    texts, labels = zip(*examples, strict=True)
    ids = pad_sequence(texts, batch_first=True)
    return {"input_ids": ids, "attention_mask": ids.sign(), "labels": torch.tensor(labels)}


def forward(model: Any, batch: dict[str, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    return model(batch["input_ids"], batch["attention_mask"]).logits, batch["labels"]


def run_plain_round(model: Any, loaders: list[DataLoader]) -> None:
    server = deepcopy(model.state_dict())
    mean = {name: torch.zeros_like(tensor) for name, tensor in server.items()}
    for loader in loaders:
        model.load_state_dict(server)
        optimizer = torch.optim.SGD(model.parameters(), LR)
        for batch in loader:
            optimizer.zero_grad()
            F.cross_entropy(*forward(model, batch)).backward()
            optimizer.step()
        for name, tensor in model.state_dict().items():
            mean[name].add_(tensor, alpha=1 / len(loaders))
    model.load_state_dict(mean)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    rounds = parser.parse_args().rounds
    torch.set_num_threads(1)
    torch.manual_seed(0)
    config = BertConfig(
        hidden_size=128, num_hidden_layers=2, num_attention_heads=2, intermediate_size=512
    )
    model, loaders, times = BertForSequenceClassification(config), [], []
    for lengths in torch.randint(8, 65, (CLIENTS, STEPS * BATCH)).tolist():
        texts = [(torch.randint(1, config.vocab_size, (n,)), n % 2) for n in lengths]
        loaders.append(DataLoader(texts, BATCH, shuffle=True, collate_fn=collate))

    @dataclass(frozen=True)
    class Alternating(ConstantPeriod):
        def observe(self, state: Any, metrics: Any) -> Any:
            times.append(process_time())
            with torch.enable_grad():
                run_plain_round(model, loaders)
            times.append(process_time())
            return state

    print(about("cpu"), end="\n\n")
    method = replace(fedavg(LR), period=Alternating(STEPS))
    options = {"evaluate": fedlocal.Evaluate(every=rounds + 2), "device": "cpu", "progress": False}
    fedlocal.simulate(deepcopy(model), loaders, method, rounds + 2, forward=forward, **options)
    # The first round includes the trials, and the last one an evaluation.
    seconds = torch.tensor(times, dtype=torch.float64).diff()[1:-2].tolist()
    ours, plain = seconds[::2], seconds[1::2]
    print(heading(["fedlocal, ms (least)", "plain loop, ms (least)", "ratio: pairs (least)"]))
    print(line([milliseconds(ours), milliseconds(plain), ratios(ours, plain)]))


if __name__ == "__main__":
    main()
