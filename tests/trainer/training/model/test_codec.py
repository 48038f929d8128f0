"""Low-precision encodings of the weight changes that LocalSteps sends."""

import pytest
import torch

from paceline.training.model import codec
from paceline_core.knobs import Encoding

# of a number, against the greatest of its block
ERROR = {Encoding.BFLOAT16: 2**-8, Encoding.INT8: 0.51 / 127, Encoding.INT4: 0.51 / 7}


@pytest.mark.parametrize("encoding", ERROR)
@pytest.mark.parametrize("numel", [1, 2, 127, 128, 129, 5000])
def test_round_trip_error_is_within_rounding(encoding: Encoding, numel: int) -> None:
    torch.manual_seed(numel)
    values = torch.randn(numel) * torch.logspace(-6, 2, numel)
    data = codec.encode(values, encoding)
    assert data.numel() == codec.nbytes(numel, encoding)
    decoded = codec.decode(data, numel, encoding).float()
    for block, back in zip(values.split(codec.BLOCK), decoded.split(codec.BLOCK), strict=True):
        assert float((block - back).abs().max()) <= ERROR[encoding] * float(block.abs().max())


@pytest.mark.parametrize("encoding", ERROR)
def test_zeros_and_small_integers_round_trip_exactly(encoding: Encoding) -> None:
    assert not codec.decode(codec.encode(torch.zeros(300), encoding), 300, encoding).any()
    greatest = codec.GREATEST.get(encoding, 255)  # then the scale of a block is 1
    whole = torch.arange(-greatest, greatest + 1).float()
    decoded = codec.decode(codec.encode(whole, encoding), whole.numel(), encoding)
    assert torch.equal(decoded.float(), whole)
    assert codec.decode(torch.empty(0, dtype=torch.uint8), 0, encoding).numel() == 0
