"""Record the numbers that single sites compute, and search for them at the server."""

import numpy as np

from fedlocal.flower.node.node import Node
from fedlocal.vectors.trees import leaves


def record_numbers(monkeypatch):
    """Return a list that receives the numbers in the uploads and gradients of in-process sites."""
    numbers, train, gradients = [], Node.train, Node.compute_gradients

    def noted(tree):
        for tensor in leaves(tree):
            # Zeros and counters say nothing about a site.
            numbers.extend(x for x in tensor.ravel().tolist() if abs(x - round(x)) > 1e-9)
        return tree

    def trained(*arguments):
        state, uploads = train(*arguments)
        return state, noted(uploads)

    monkeypatch.setattr(Node, "train", trained)
    monkeypatch.setattr(Node, "compute_gradients", lambda *arguments: noted(gradients(*arguments)))
    return numbers


def find_numbers(numbers, folder, pieces):
    """Return the numbers that are in a folder's files or in pieces of bytes, also as text."""
    pieces = [*pieces]
    for file in filter(lambda path: path.is_file(), folder.rglob("*")):
        pieces.append(file.read_bytes())
        if file.suffix == ".npz":
            with np.load(file) as arrays:
                pieces += [array.tobytes() for array in arrays.values()]
    seen = b"".join(pieces)
    return [x for x in numbers if np.float64(x).tobytes() in seen or repr(x)[:13].encode() in seen]
