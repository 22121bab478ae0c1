"""Hooks that send other things than a plain dict of the model's tensors."""

from collections import defaultdict
from functools import partial
from typing import ClassVar

import torch
from torch.nn.utils import (
    parameters_to_vector,
    vector_to_parameters,
)

from tests.differential.idioms.parts import (
    NORMALIZED,
    Dense,
    KeptOptimizer,
    build_network,
)
from tests.differential.plain_loop import average, take_steps


class _Versioned(Dense):
    _version = 2

    def _load_from_state_dict(self, state, prefix, metadata, *rest):
        if metadata.get("version") != 2:
            state[f"{prefix}weight"] = state[f"{prefix}weight"].T
        super()._load_from_state_dict(state, prefix, metadata, *rest)


class VersionedStateDict:
    settings: ClassVar = {"build": partial(build_network, _Versioned)}


class _Codec:
    """Clients send each tensor through `encode`, and the server averages after `decode`."""

    def train(self, client, message):
        return {name: self.encode(value) for name, value in super().train(client, message).items()}

    def aggregate(self, server, replies):
        decoded = ((k, {name: self.decode(one[name]) for name in one}) for k, one in replies)
        super().aggregate(server, decoded)


class Float8Reply(_Codec):
    def encode(self, value):
        return value.to(torch.float8_e4m3fn)

    def decode(self, value):
        return value.double()


class NumpyReply(_Codec):
    def encode(self, value):
        return value.cpu().numpy()

    def decode(self, value):
        return torch.from_numpy(value)


class ParametersOnly:
    """The global running statistics never change."""

    settings = NORMALIZED

    def train(self, client, message):
        reply = super().train(client, message)
        return {name: reply[name] for name, _ in client.model.named_parameters()}


class FrozenLayer:
    settings: ClassVar = {"build": partial(build_network, lambda: Dense().requires_grad_(False))}


class ClassPrototypes:
    """The server looks up classes that a client's `defaultdict` lacks."""

    def train(self, client, message):
        weights, features = super().train(client, message), defaultdict(list)
        for x, y in client.batches(all_examples=True):
            for feature, label in zip(client.model.stem(x).detach(), y.tolist(), strict=True):
                if label != client.id:
                    features[label].append(feature)
        return weights, features

    def aggregate(self, server, replies):
        replies = dict(replies)
        super().aggregate(server, ((k, weights) for k, (weights, _) in replies.items()))
        for label in range(3):
            rows = [row for _, features in replies.values() for row in features[label]]
            server.state[label] = torch.stack(rows).mean(0)


class FlatVector(KeptOptimizer):
    """The parameters become views of the message."""

    def broadcast(self, server, client_id):
        return parameters_to_vector(server.model.parameters()).detach()

    def train(self, client, message):
        vector_to_parameters(message, client.model.parameters())
        take_steps(client, client.state["optimizer"])
        return message

    def aggregate(self, server, replies):
        mean = average([reply for _, reply in replies], server.num_examples)
        vector_to_parameters(mean, server.model.parameters())


class SumIntoFirstReply:
    """The division turns BatchNorm's integer counter into a float."""

    settings = NORMALIZED

    def aggregate(self, server, replies):
        total, *others = dict(replies).values()
        for name in total:
            for reply in others:
                total[name] += reply[name]
            total[name] = total[name] / (1 + len(others))
        server.model.load_state_dict(total)


class LowRankReply(_Codec):
    def encode(self, value):
        return torch.linalg.svd(value, full_matrices=False) if value.dim() == 2 else value

    def decode(self, value):
        return value if torch.is_tensor(value) else value.U[:, :2] * value.S[:2] @ value.Vh[:2]
