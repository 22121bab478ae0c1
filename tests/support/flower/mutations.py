"""Random damage to the content of a message."""

import random
from copy import deepcopy

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

VALUES = [
    0,
    -1,
    2**40,
    1.5,
    float("nan"),
    "",
    "x\ny",
    "../../x",
    b"\0",
    True,
    [],
    [1],
    ["a"],
    [0.5],
]


def mutated(content: RecordDict, rng: random.Random) -> RecordDict:
    """A copy of the content with one thing wrong."""
    content = deepcopy(content)
    name = rng.choice([*content]) if len(content) else ""
    if not name or rng.random() < 0.1:
        return RecordDict({"foo": ConfigRecord({"a": 1})})
    record = content[name]
    how = rng.randrange(4)
    if how == 0:
        del content[name]
    elif how == 1:
        content[name] = rng.choice([ArrayRecord({}), ConfigRecord({}), MetricRecord({})])
    elif len(record) == 0:
        return content
    else:
        key = rng.choice([*record])
        if how == 2:
            del record[key]
        elif isinstance(record, ArrayRecord):
            record[key] = _mutated_array(record[key], rng)
        else:
            allowed = [v for v in VALUES if _fits(record, v)]
            record[key] = rng.choice(allowed)
    return content


def _fits(record, value) -> bool:
    try:
        type(record)({"a": value})
    except TypeError:
        return False
    return True


def _mutated_array(array: Array, rng: random.Random) -> Array:
    data = bytearray(array.data)
    how = rng.randrange(5)
    if how == 0 and data:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    elif how == 1:
        data = data[: rng.randrange(len(data) + 1)]
    elif how == 2:
        return Array(np.zeros(3))
    shape = (10**12,) if how == 3 else tuple(array.shape)
    dtype = "float16" if how == 4 else array.dtype
    return Array(dtype=dtype, shape=shape, stype=array.stype, data=bytes(data))
