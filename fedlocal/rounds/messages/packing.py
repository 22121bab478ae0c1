"""Serialize a message: a fixed header, then each field packed to its declared number of bits.

Both ends derive the layout from the strategy, so only values are sent. An optional part whose flag
is 0 is omitted, except for the flag. The ledger counts `count_message_bytes`, the length of what
`pack` returns.
"""

import struct
import zlib
from collections.abc import Iterator
from math import ceil, isfinite
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.slots import Field, OptionalField
from fedlocal.utils.checks import HookError
from fedlocal.vectors.bits import find_unpackable_value, pack_bits, unpack_bits
from fedlocal.vectors.trees import Tree, leaves, take, tree_map, unflatten_like

VERSION = 1
MAGIC = b"fl"
# The code of each dtype in a header, and its little-endian NumPy dtype.
DTYPES = {
    torch.float32: (1, np.dtype("<f4")),
    torch.float64: (2, np.dtype("<f8")),
    torch.float16: (3, np.dtype("<f2")),
}
HEADER = struct.Struct("<2sBBIIIId")
CHECKSUM = struct.Struct("<I")
# Bytes that every message has in addition to its body.
OVERHEAD = HEADER.size + CHECKSUM.size
# Bytes to which torch aligns new tensors; the rounding of a product may depend on the alignment.
ALIGNMENT = 64


class FieldOverflowError(HookError):
    """Raised when a message has a value that its field cannot hold."""


class Header(NamedTuple):
    """The metadata that precedes the tensors in a serialized client upload or server broadcast.

    Attributes:
        client: Sender of an upload, or receiver of a broadcast.
        round_index: Index of the round, from 0.
        examples: Number of the client's examples.
        steps: Number of local steps taken.
        loss: Mean local loss.
    """

    client: int
    round_index: int
    examples: int = 0
    steps: int = 0
    loss: float = 0.0


def build_dense_layout(tree: Tree) -> Tree:
    """Return the wire format that sends a tree uncompressed: one float `Field` per tensor."""
    return tree_map(lambda t: Field(t.numel()), tree)


def count_message_bytes(layout: Tree, dtype: torch.dtype) -> int:
    """Return the maximum size in bytes of a serialized message, with header and checksum.

    `layout` gives each tensor's length and bit width, and `dtype` is that of floating-point fields.
    Fields that a sender may omit are counted.
    """
    return OVERHEAD + _count_body_bytes(layout, dtype)


def count_optional_bytes(layout: Tree, dtype: torch.dtype) -> int:
    """Return how many bytes a message saves if its sender omits every optional field.

    An `OptionalField` in the wire format `layout` is sent only if its one-bit flag is 1. The flag
    itself is always sent. `dtype` is that of floating-point fields.
    """
    if isinstance(layout, Field):
        return 0
    if isinstance(layout, OptionalField):
        return _count_body_bytes(layout.body, dtype)
    return sum(count_optional_bytes(part, dtype) for part in layout)


def count_bytes_per_message(
    messages: Tree, layout: Tree, dtype: torch.dtype, count: int
) -> NDArray[np.int64]:
    """Return the serialized size in bytes of each of `count` stacked messages, [count].

    Every tensor of `messages` is [count, ...]. The sizes differ if the wire format `layout` has
    optional fields that only some of the messages send.
    """
    whole = np.full(count, count_message_bytes(layout, dtype))
    return whole - _count_omitted_bytes(messages, layout, dtype)


def pack(header: Header, tree: Tree, layout: Tree, dtype: torch.dtype) -> bytes:
    """Serialize one message to bytes: header, checksum and fields.

    `layout` has a `Field` for each tensor of `tree`, and `dtype` is that of floating-point fields.

    Raises:
        FieldOverflowError: A value does not fit its field, unless the sender has diverged.
    """
    try:
        fields = list(_pack_tree(tree, layout, dtype, is_strict=True))
    except FieldOverflowError:
        if isfinite(header.loss) and has_finite_values(tree):
            raise
        # The codes of NaN are arbitrary. They travel, so that the receiver sees the divergence.
        fields = list(_pack_tree(tree, layout, dtype, is_strict=False))
    dtype_code, _ = DTYPES[dtype]
    head = HEADER.pack(MAGIC, VERSION, dtype_code, *header)
    return b"".join([head, _compute_checksum(head, fields), *fields])


def has_finite_values(tree: Tree) -> bool:
    """Return whether no tensor of a message holds NaN or an infinity."""
    return all(tensor.isfinite().all() for tensor in leaves(tree))


def unpack(data: bytes, layout: Tree, dtype: torch.dtype) -> tuple[Header, Tree]:
    """Deserialize and validate one message; return its header and its tree of 1-D tensors.

    The wire format `layout` and the floating-point `dtype` must be those that the sender used.

    Raises:
        ValueError: Wrong magic number, version, dtype, length or checksum, or an integer beyond
            its limit.
    """
    longest = count_message_bytes(layout, dtype)
    shortest = longest - count_optional_bytes(layout, dtype)
    if not shortest <= len(data) <= longest:
        expected = str(longest) if shortest == longest else f"{shortest} to {longest}"
        raise ValueError(f"a message of {expected} bytes was expected, got {len(data)}")
    magic, version, code, *header_fields = HEADER.unpack_from(data)
    head = data[: HEADER.size]
    checksum = data[HEADER.size : OVERHEAD]
    body = memoryview(data)[OVERHEAD:]  # slices of bytes are copies
    if (magic, version) != (MAGIC, VERSION):
        raise ValueError(f"not a version {VERSION} message: it begins with {data[:3]!r}")
    expected_code, _ = DTYPES[dtype]
    if code != expected_code:
        raise ValueError(f"the message's dtype code is {code}, {expected_code} ({dtype}) wanted")
    if checksum != _compute_checksum(head, [body]):
        raise ValueError("the message's checksum is wrong: it was damaged in transit")
    tree, extra_bytes = _unpack_tree(body, layout, dtype)
    if extra_bytes:
        raise ValueError(f"the message is {len(extra_bytes)} bytes longer than its flags declare")
    return Header(*header_fields), tree


def pack_stacked_messages(
    messages: Tree, layout: Tree, dtype: torch.dtype, num_messages: int
) -> bytes:
    """Serialize `num_messages` stacked messages into one byte string, without headers or checksums.

    Every tensor of `messages` is [count, ...]. For each field of the wire format `layout`, the
    values of all messages are written together.

    Raises:
        FieldOverflowError: A value does not fit its field.
    """
    if isinstance(layout, Field):
        field = _repeat_field(layout, num_messages)
        return bytes(_pack_field(messages, field, dtype, is_strict=True))
    if isinstance(layout, OptionalField):
        flags, body = messages
        is_sent = flags.reshape(num_messages) != 0
        packed_body = pack_stacked_messages(
            take(body, is_sent), layout.body, dtype, int(is_sent.sum())
        )
        return pack_stacked_messages(flags, layout.flag, dtype, num_messages) + packed_body
    pairs = zip(messages, layout, strict=True)
    return b"".join(
        pack_stacked_messages(part, fields, dtype, num_messages) for part, fields in pairs
    )


def unpack_stacked_messages(
    data: memoryview, layout: Tree, sample: Tree, dtype: torch.dtype, num_messages: int
) -> Tree:
    """Deserialize `num_messages` messages that were packed together, into CPU tensors [count, ...].

    Args:
        data: The bytes that `pack_stacked_messages` wrote. Omitted optional fields are read as
            zeros.
        layout: A `Field` (number of values and bit width) for each of a message's tensors.
        sample: One example message, which gives the result's structure, shapes and dtypes.
        dtype: Dtype of the floating-point fields.
        num_messages: Number of messages.
    """
    end = 0

    def read(layout: Tree, sample: Tree, count: int) -> Tree:
        nonlocal end
        if isinstance(layout, Field):
            field = _repeat_field(layout, count)
            start = end
            end += _count_field_bytes(field, dtype)
            values = _unpack_field(data[start:end], field, dtype)
            return values.reshape(count, *sample.shape).to(sample.dtype)
        if isinstance(layout, OptionalField):
            flags = read(layout.flag, sample.flag, count)
            is_sent = flags.reshape(count) != 0
            body = read(layout.body, sample.body, int(is_sent.sum()))

            def insert_zero_rows(rows: Tensor) -> Tensor:
                return rows.new_zeros(count, *rows.shape[1:]).index_put_((is_sent,), rows)

            return flags, tree_map(insert_zero_rows, body)
        return tuple(read(*pair, count) for pair in zip(layout, sample, strict=True))

    return unflatten_like(sample, leaves(read(layout, sample, num_messages)))


def _repeat_field(field: Field, count: int) -> Field:
    """Return the wire format of `count` concatenated tensors that each have the format `field`."""
    return field._replace(length=count * field.length)


def _compute_checksum(head: bytes, body: list[memoryview]) -> bytes:
    """Return the CRC-32 of a message's header and body, as four little-endian bytes."""
    checksum = zlib.crc32(head)
    for part in body:
        checksum = zlib.crc32(part, checksum)
    return CHECKSUM.pack(checksum)


def _count_body_bytes(layout: Tree, dtype: torch.dtype) -> int:
    """Return the serialized size of all fields of `layout`, optional ones too, without header."""
    if isinstance(layout, Field):
        return _count_field_bytes(layout, dtype)
    return sum(_count_body_bytes(part, dtype) for part in layout)


def _count_omitted_bytes(
    messages: Tree, layout: Tree, dtype: torch.dtype
) -> NDArray[np.int64] | int:
    """Count the bytes that each of the stacked `messages` saves by omitting optional fields.

    A message omits an `OptionalField` of the wire format `layout` by setting its flag to 0. The
    result has one entry per message, or is the integer 0 if the layout has no optional field.
    """
    if isinstance(layout, Field):
        return 0
    if not isinstance(layout, OptionalField):
        pairs = zip(messages, layout, strict=True)
        return sum((_count_omitted_bytes(part, fields, dtype) for part, fields in pairs), 0)
    is_sent = messages.flag.reshape(-1).cpu().numpy() != 0
    omitted_inside = _count_omitted_bytes(messages.body, layout.body, dtype)
    return np.where(is_sent, omitted_inside, _count_body_bytes(layout.body, dtype))


def _pack_tree(
    tree: Tree, layout: Tree, dtype: torch.dtype, is_strict: bool
) -> Iterator[memoryview]:
    """Serialize a message's tensors, and yield the bytes of each field of `layout` in order.

    An optional field has a one-bit flag. If that is 0, only the flag is written.
    """
    if isinstance(layout, Field):
        yield _pack_field(tree, layout, dtype, is_strict)
    elif isinstance(layout, OptionalField) and not tree.flag.any():
        yield _pack_field(tree.flag, layout.flag, dtype, is_strict)
    else:
        for part, fields in zip(tree, layout, strict=True):
            yield from _pack_tree(part, fields, dtype, is_strict)


def _unpack_tree(body: memoryview, layout: Tree, dtype: torch.dtype) -> tuple[Tree, memoryview]:
    """Deserialize the tensors that `layout` describes from the start of the bytes `body`.

    Returns:
        The tree of 1-D tensors, with zeros for omitted optional fields, and the unread bytes.

    Raises:
        ValueError: `body` is too short, or an integer is out of its field's range.
    """
    if isinstance(layout, Field):
        size = _count_field_bytes(layout, dtype)
        if len(body) < size:
            raise ValueError(
                f"a message of more bytes was expected: {size - len(body)} are missing"
            )
        return _unpack_field(body[:size], layout, dtype), body[size:]
    parts: list[Tree] = []
    for part in layout:
        if isinstance(layout, OptionalField) and parts and not parts[0].any():
            zeros = memoryview(bytes(_count_body_bytes(part, dtype)))
            tree, _ = _unpack_tree(zeros, part, dtype)
        else:
            tree, body = _unpack_tree(body, part, dtype)
        parts.append(tree)
    if hasattr(layout, "_fields"):
        return type(layout)(*parts), body
    return tuple(parts), body


def _count_field_bytes(field: Field, dtype: torch.dtype) -> int:
    """Return the serialized size of one tensor, rounded up to whole bytes; floats have `dtype`."""
    bits = field.bits or 8 * DTYPES[dtype][1].itemsize
    return ceil(field.length * bits / 8)


def _pack_field(tensor: Tensor, field: Field, dtype: torch.dtype, is_strict: bool) -> memoryview:
    """Serialize one tensor as floats of `dtype`, or as packed integers if `field.bits` is set.

    The result may share the tensor's memory.

    Raises:
        ValueError: The tensor does not have `field.length` elements.
        FieldOverflowError: A value does not fit `field.bits`, and `is_strict` is set.
    """
    values = tensor.detach().cpu().reshape(-1).numpy()
    if values.size != field.length:
        raise ValueError(f"a field of {field.length} values was declared, got {values.size}")
    if field.bits == 0:
        return np.ascontiguousarray(values, DTYPES[dtype][1]).data
    if is_strict and (value := find_unpackable_value(values, field.bits)) is not None:
        raise FieldOverflowError(
            f"a compressor sends {value} in a Field with bits={field.bits}, which holds the whole"
            f" numbers 0 to {2**field.bits - 1}; shift the codes into this range, or declare more"
            " bits in its layout"
        )
    return pack_bits(values, field.bits).data


def _unpack_field(data: memoryview, field: Field, dtype: torch.dtype) -> Tensor:
    """Deserialize one 1-D tensor: floats of `dtype`, or packed integers if `field.bits` is set.

    Raises:
        ValueError: An integer reaches the field's exclusive upper bound, `field.limit`.
    """
    if field.bits == 0:
        # A copy: frombuffer gives read-only memory, which torch warns about.
        # NumPy allocates large arrays in huge pages, which are cheaper than torch's.
        padded = np.empty(len(data) + ALIGNMENT, np.uint8)
        aligned = padded[-padded.ctypes.data % ALIGNMENT :][: len(data)]
        aligned[:] = np.frombuffer(data, np.uint8)
        return torch.from_numpy(aligned.view(DTYPES[dtype][1]))
    values = unpack_bits(bytes(data), field.bits, field.length)
    if field.limit and values.max(initial=0) >= field.limit:
        raise ValueError(f"integers below {field.limit} were expected, got {values.max()}")
    return torch.from_numpy(values)
