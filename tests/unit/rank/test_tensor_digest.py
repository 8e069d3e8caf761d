"""Compares the digest with its definition. Saves of earlier versions hold these values, so they must never change."""

import zlib

import pytest

from ciuic.tensor_digest import Segment, compute_digest

torch = pytest.importorskip("torch")

SEGMENTS = [Segment("large", 3, 2**40, 400_001), Segment("empty", 400_004, 0, 0), Segment("small", 400_010, 5, 77)]


@pytest.mark.parametrize(
    ("dtype", "bits_dtype"), [("int8", "uint8"), ("bfloat16", "int16"), ("float32", "int32"), ("float64", "int64")]
)
def test_digest_is_the_weighted_sum_of_the_bits(dtype, bits_dtype):
    data = torch.randint(256, [8 * 400_100], dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    bits = data.view(getattr(torch, bits_dtype))[:400_100].tolist()
    expected = 0
    for segment in SEGMENTS:
        elements = enumerate(bits[segment.offset : segment.offset + segment.size], segment.start + 1)
        expected += (zlib.crc32(segment.name.encode()) | 1) * sum(weight * value for weight, value in elements)
    assert compute_digest(data.view(getattr(torch, dtype)), SEGMENTS) == expected % 2**64
