"""Casts against torch's dtypes, and E3M0 against the list of its numbers."""

import numpy as np
import pytest
import torch

from fedlocal.rounds.messages.packing import OVERHEAD, Header, pack, unpack
from fedlocal.slots.compress import Cast
from tests.support.slots.zoo import DTYPES, normals, sent, uniforms

NONE = uniforms(0)
NAMES = ["bf16", "fp16", "fp8", "fp4"]


def numbers_and_ties(dtype):
    """All finite numbers of a dtype, the middles between them and their neighbours, as float32."""
    whole = torch.int16 if dtype.itemsize == 2 else torch.int8
    every = torch.arange(256**dtype.itemsize).to(whole).view(dtype).double()
    every = every[every.isfinite()].sort().values
    ties = ((every[1:] + every[:-1]) / 2).float()
    return torch.cat([every.float(), ties, ties.nextafter(2 * ties), ties.nextafter(0 * ties)])


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize(("name", "narrow"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_sixteen_bits_are_those_of_torch(name, narrow, dtype):
    beyond = torch.tensor([65519.0, 65520.0, -1e5, 3.4e38, 2e-8, torch.inf, -torch.inf])
    v = torch.cat([numbers_and_ties(narrow), beyond]).to(dtype)
    assert torch.equal(sent(Cast(name), v, NONE), v.to(narrow).to(dtype))


def test_fp8_is_that_of_torch():
    v = numbers_and_ties(torch.float8_e4m3fn)
    ours = sent(Cast("fp8", len(v)), v.double(), NONE).float()
    assert torch.equal(ours, v.to(torch.float8_e4m3fn).float())


def test_each_block_has_its_scale():
    v = normals(1000) * torch.logspace(-30, 30, 1000, dtype=torch.float64)
    powers = np.array([0, *2.0 ** np.arange(-6, 1)])
    eight, four = (sent(Cast(name, 32), v, NONE).split(32) for name in ("fp8", "fp4"))
    for block, fp8, fp4 in zip(v.split(32), eight, four, strict=True):
        top = float(block.abs().max())
        narrow = (block / top * 448).to(torch.float8_e4m3fn).double()
        assert torch.allclose(fp8, narrow / 448 * top, rtol=1e-15, atol=0)
        nearest = np.abs(np.abs(block.numpy())[:, None] / top - powers).argmin(1)
        assert np.array_equal(fp4, np.sign(block.numpy()) * powers[nearest] * top)


@pytest.mark.parametrize(("name", "body"), [*zip(NAMES, [2002, 2002, 1017, 517], strict=True)])
@pytest.mark.parametrize("odd", [1.0, torch.inf, torch.nan])
def test_bytes_are_packed_and_divergence_arrives(name, body, odd):
    cast, v = Cast(name), normals(1001, dtype=torch.float32)
    v[300] = odd
    data = pack(Header(0, 0), cast.encode(v, (), NONE)[0], cast.layout(1001), v.dtype)
    assert len(data) == OVERHEAD + body
    arrived = cast.decode(unpack(data, cast.layout(1001), v.dtype)[1], NONE, 1001)
    assert np.array_equal(arrived, sent(cast, v, NONE), equal_nan=True)
    assert arrived[300].isfinite() == (odd == 1)


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("size", [1, 300, 140_001])
def test_rows_at_once_equal_one_by_one(name, size):
    rows = normals(3, size, dtype=torch.float32) * torch.tensor([[1.0], [1e-3], [0.0]])
    together = torch.vmap(lambda v: sent(Cast(name), v, NONE))(rows)
    assert torch.equal(together, torch.stack([sent(Cast(name), v, NONE) for v in rows]))
    assert together.dtype == rows.dtype and not together[2].any()


def test_wrong_parameters_are_refused():
    with pytest.raises(ValueError, match="format must be one of bf16, fp16, fp8, fp4, got 'int8'"):
        Cast("int8")
    with pytest.raises(ValueError, match="block must be a whole number >= 1, got 0; 256 scalars"):
        Cast("fp8", 0)
