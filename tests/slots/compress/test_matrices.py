"""Top-k and the cosine transform by chunk, the means of bins, and a residual that decays."""

from functools import partial
from math import ceil, prod

import numpy as np
import pytest
import torch

from fedlocal.rounds.messages.packing import OVERHEAD, Header, count_message_bytes, pack, unpack
from fedlocal.slots import ParamSpec
from fedlocal.slots.compress import (
    DCT,
    QSGD,
    BinMeans,
    ChunkedTopK,
    DecayedFeedback,
    ErrorFeedback,
    Identity,
    PerLayer,
    TopK,
    link,
)
from tests.oracles.chunks import by_tensor, statistical, top_of_chunks, top_of_waves
from tests.support.problems.least_squares import distance
from tests.support.slots.zoo import DTYPES, normals, sent, uniforms

SHAPES = ((128, 65), (), (192,), (6, 3, 5, 5), (67, 2))
SPEC = ParamSpec(tuple("abcde"), SHAPES)
SIZE, NONE = sum(map(prod, SHAPES)), uniforms(0)
SHARE = partial(top_of_chunks, most=64, kept=lambda n: ceil(n / 32))
ORACLES = {
    ChunkedTopK(1 / 32): SHARE,
    ChunkedTopK(k=5, chunk=8): partial(top_of_chunks, most=8, kept=lambda n: 5),
    ChunkedTopK(1 / 32, quantiser=BinMeans()): partial(SHARE, quantise=statistical),
    DCT(ChunkedTopK(k=32)): partial(top_of_waves, most=64, k=32),
    PerLayer(BinMeans()): statistical,
    PerLayer(BinMeans(8, 4.0)): partial(statistical, bins=256, sigmas=4),
}


@pytest.mark.parametrize("compressor", ORACLES, ids=repr)
def test_a_change_arrives_as_its_pseudo_gradient_does_in_the_papers(compressor):
    v = normals(SIZE) ** 3
    theirs = -by_tensor(ORACLES[compressor], -v.numpy(), SHAPES)
    assert distance(sent(compressor.bind(SPEC), v, NONE), theirs) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize(
    "compressor", [*ORACLES, DCT(ChunkedTopK(0.1, quantiser=QSGD()))], ids=repr
)
@pytest.mark.parametrize("scale", [0.0, 1e-30, 1e30, torch.nan])
def test_packed_and_batched_messages_arrive_the_same(compressor, scale):
    bound, rows = compressor.bind(SPEC), scale * normals(2, SIZE, dtype=torch.float32)
    noise, layout = uniforms(bound.noise_size(SIZE), dtype=rows.dtype), bound.layout(SIZE)
    together = torch.vmap(lambda v: sent(bound, v, noise))(rows)
    message, _ = bound.encode(rows[1], bound.init(rows[1]), noise)
    data = pack(Header(0, 0), message, layout, rows.dtype)
    arrived = bound.decode(unpack(data, layout, rows.dtype)[1], noise, SIZE)
    if np.isnan(scale):
        assert arrived.isnan().any()
        return
    assert distance(arrived, together[1]) <= 1e-5 * scale
    assert (
        distance(arrived, scale * sent(bound, normals(2, SIZE)[1].float(), noise)) <= 1e-4 * scale
    )


def test_a_kept_value_of_a_full_chunk_takes_fourteen_bits():
    bound = ChunkedTopK(1 / 32, quantiser=BinMeans()).bind(ParamSpec(("w",), ((128, 192),)))
    assert (
        count_message_bytes(bound.layout(128 * 192), torch.float32)
        == OVERHEAD + 4 * 4 + 6 * 128 * 14 // 8
    )


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_the_transform_gives_zeros_no_sign(dtype):
    v = normals(SIZE, dtype=dtype) * (uniforms(SIZE) < 0.5)
    assert torch.equal(sent(DCT(Identity()).bind(SPEC), v, NONE).sign(), v.sign())


def test_the_residual_decays_before_each_message():
    decayed, v = link(TopK(0.5), decay=0.5), torch.tensor([1.0, 3.0])
    state = decayed.init(v)
    for owed in (1.0, 1.5, 1.75):
        _, state = decayed.encode(v, state, NONE)
        assert state.residual.tolist() == [owed, 0.0]


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (lambda: ChunkedTopK(), "give one of ratio and k, got None and None"),
        (lambda: ChunkedTopK(0.1, 3), "give one of ratio and k, got 0.1 and 3"),
        (lambda: ChunkedTopK(0.0), r"ratio must be in \(0, 1\], got 0.0"),
        (lambda: ChunkedTopK(k=0), "k must be a whole number >= 1, got 0"),
        (lambda: ChunkedTopK(k=1, chunk=0), "chunk must be a whole number >= 1, got 0"),
        (lambda: PerLayer(ChunkedTopK(k=1)).bind(SPEC), r"leave PerLayer out \(per_layer=false"),
        (lambda: DCT(ErrorFeedback(TopK())), "put error feedback around the DCT"),
        (lambda: BinMeans(1), "bits must be a whole number >= 2, got 1"),
        (lambda: BinMeans(9), "bits must be at most 8, got 9"),
        (lambda: BinMeans(2, 0), "sigmas must be positive, got 0"),
        (lambda: DecayedFeedback(TopK(), 1.5), r"must be in \[0, 1\], got 1.5; 1 means no decay"),
        (lambda: link(TopK(), False, decay=0.9), "decay=0.9 applies only to error feedback; set"),
    ],
)
def test_wrong_parameters_are_refused(build, text):
    with pytest.raises(ValueError, match=text):
        build()
