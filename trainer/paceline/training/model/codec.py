"""Quantize gradients and parameter changes for transfer.

A slice is sent as bfloat16, or in blocks of 128 values that share a float32 scale. The largest magnitude in a block
maps to the largest integer: 127 for Int8, and 7 for Int4, which packs two values per byte. The sender must keep the
rounding error and add it to what it sends next.
"""

import torch

from paceline_core.knobs import Encoding

BLOCK = 128
SCALE_BYTES = 4
GREATEST = {Encoding.INT8: 127, Encoding.INT4: 7}


def nbytes(numel: int, encoding: Encoding) -> int:
    """Return the encoded size of `numel` values, in bytes."""
    if encoding is Encoding.BFLOAT16:
        return 2 * numel
    blocks = -(-numel // BLOCK)
    return blocks * (SCALE_BYTES + (BLOCK if encoding is Encoding.INT8 else BLOCK // 2))


def encode(values: torch.Tensor, encoding: Encoding) -> torch.Tensor:
    """Encode finite values of shape [n] as a uint8 tensor."""
    if not len(values):
        return values.new_empty(0, dtype=torch.uint8)
    if encoding is Encoding.BFLOAT16:
        return values.to(torch.bfloat16).view(torch.uint8)
    blocks = torch.nn.functional.pad(values.float(), (0, -values.numel() % BLOCK)).view(-1, BLOCK)
    scales = blocks.abs().amax(dim=1, keepdim=True) / GREATEST[encoding]
    quantized = (blocks / scales.where(scales > 0, torch.ones_like(scales))).round().to(torch.int8)
    if encoding is Encoding.INT4:
        low = quantized[:, ::2]
        high = quantized[:, 1::2]
        quantized = (low & 15) | (high << 4)
    return torch.cat([scales.view(torch.uint8).view(-1), quantized.contiguous().view(torch.uint8).view(-1)])


def decode(data: torch.Tensor, numel: int, encoding: Encoding) -> torch.Tensor:
    """Decode the result of `encode` into a float32 or bfloat16 tensor of shape [numel]."""
    if not numel:
        return data.new_empty(0, dtype=torch.float32)
    if encoding is Encoding.BFLOAT16:
        return data.view(torch.bfloat16)
    blocks = -(-numel // BLOCK)
    scales = data[: blocks * SCALE_BYTES].clone().view(torch.float32).view(-1, 1)
    quantized = (
        data[blocks * SCALE_BYTES :].view(torch.int8).view(blocks, BLOCK // (2 if encoding is Encoding.INT4 else 1))
    )
    if encoding is Encoding.INT4:
        quantized = torch.stack([(quantized << 4) >> 4, quantized >> 4], dim=2).view(blocks, BLOCK)
    return (quantized * scales).view(-1)[:numel]
