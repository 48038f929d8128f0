"""Large and encoded gradients in a ring: exact means, error feedback, and what happens when a worker is lost."""

import json
import socket
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from paceline.diagnosis.probe import failure
from paceline.training.backends.all_reduce import ring_rounds
from paceline.training.backends.all_reduce.bucket_policy import BucketPolicy
from paceline.training.backends.all_reduce.collective_sums import QuantizedSum
from paceline.training.backends.all_reduce.ring_links import RingLinks
from paceline.training.backends.all_reduce.ring_rounds import Summand
from paceline.training.backends.all_reduce.stream_ring import StreamRing
from paceline_core.knobs import Encoding
from paceline_core.spec import Gradients
from tests.support.rings import together

pytestmark = pytest.mark.slow

LARGE = 300_001
ENCODINGS = [Encoding.BFLOAT16, Encoding.INT8]
TRANSPORTS = pytest.mark.parametrize("streams", [True, False], ids=["stream", "collectives"])


def values(rank, length):
    return torch.randn(length, generator=torch.Generator().manual_seed(rank))


def distributed(worker, *shapes, keeps=False):
    model = nn.ParameterList(torch.zeros(shape) for shape in shapes)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    group = worker.distribute(model, optimizer)
    if keeps:
        group.reducers[0].keep()
    return model, optimizer, group


@TRANSPORTS
@pytest.mark.parametrize("workers", [2, 3, 5])
def test_all_workers_get_the_same_mean(workers, streams, tmp_path, monkeypatch):
    monkeypatch.setattr(ring_rounds, "PIECE_BYTES", 4096)
    lengths = [1, workers - 1, 1024 * workers, 50_001]

    def work(worker):
        sources = [values(worker.rank, length) for length in lengths]
        summands = [Summand(source, torch.empty_like(source), watches=True) for source in sources]
        worker.group.mean(summands, workers).wait()
        assert summands[-1].squares == pytest.approx(sources[-1].square().sum().item(), rel=1e-4)
        return torch.cat([summand.target for summand in summands])

    first, *others = together(work, tmp_path, workers, streams=streams)
    expected = torch.cat([sum(values(rank, length) for rank in range(workers)) / workers for length in lengths])
    torch.testing.assert_close(first, expected, **({"rtol": 0, "atol": 0} if workers == 2 else {}))
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_single_nonfinite_element_is_detected_in_a_chunk(dtype):
    overflowing = 2 * torch.finfo(dtype).max ** 0.5
    found = []
    for value in (0, -1.99, 2, overflowing / 4, overflowing, -torch.inf, torch.nan):
        source = torch.tensor([0.5, -1e-30, value], dtype=dtype)
        summand = Summand(source, source, watches=True)
        summand.watch(source.numpy())
        found.append(summand.is_finite())
    assert found == [True] * 4 + [False] * 3


def test_large_gradient_is_averaged_in_place(tmp_path):
    def work(worker):
        model, _, group = distributed(worker, LARGE)
        addresses = []
        model[0].register_hook(lambda gradient: addresses.append(gradient.data_ptr()))
        (model[0] * values(worker.rank, LARGE)).sum().backward()
        assert addresses == [model[0].grad.data_ptr()]
        assert group.reducers[0].means() is None
        return model[0].grad

    assert torch.equal(together(work, tmp_path)[0], (values(0, LARGE) + values(1, LARGE)) / 2)


@pytest.mark.parametrize("keeps", [False, True])
def test_shared_and_transposed_gradients_are_averaged(keeps, tmp_path):
    def work(worker):
        model, _, _ = distributed(worker, LARGE, LARGE, (400, 500), keeps=keeps)
        model[2].grad = values(worker.rank, 200_000).view(500, 400).t()
        ((model[0].view(1, -1) + model[1].view(1, -1)) * values(worker.rank, LARGE)).sum().backward()
        return [parameter.grad for parameter in model]

    mean = (values(0, LARGE) + values(1, LARGE)) / 2
    transposed = ((values(0, 200_000) + values(1, 200_000)) / 2).view(500, 400).t()
    for found in together(work, tmp_path, bucket_mib=8):
        assert all(map(torch.equal, found, [mean, mean, transposed]))


@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("encoding", list(Encoding)[:3])
@pytest.mark.sweep_except("Float32-False", "Float32-True", "Int8-False")
def test_nonfinite_gradient_is_attributed_and_skipped(encoding, keeps, tmp_path):
    def work(worker):
        model, optimizer, group = distributed(worker, LARGE, LARGE, keeps=keeps)
        blamed = []
        for factor in (torch.inf if worker.rank else 1.0, 1.0):
            optimizer.zero_grad()
            (model[0].sum() + factor * model[1].sum()).backward()
            blamed.append(group.reducers[0].own_not_finite())
            optimizer.step()
        torch.testing.assert_close(model[1].detach(), -torch.ones(LARGE))
        return blamed

    assert together(work, tmp_path, encoding=encoding) == [[None, None], ["1", None]]


CHANGES = {
    "none": lambda parameter: parameter.grad.norm(),
    "in place": lambda parameter: parameter.grad.div_(0),
    "through data": lambda parameter: parameter.grad.data[12345].fill_(torch.nan),
    "through NumPy": lambda parameter: parameter.grad.numpy().put(12345, torch.nan),
    "other memory": lambda parameter: setattr(parameter.grad, "data", parameter.grad / 0),
}


@pytest.mark.parametrize("keeps", [False, True])
def test_step_skips_a_gradient_that_the_script_made_nonfinite(keeps, tmp_path):
    def work(worker):
        model, optimizer, _ = distributed(worker, LARGE, keeps=keeps)
        for change in CHANGES.values():
            optimizer.zero_grad()
            (model[0] * torch.ones(LARGE)).sum().backward()
            change(model[0])
            optimizer.step()
        return model[0].detach()

    assert all(torch.equal(weights, -torch.ones(LARGE)) for weights in together(work, tmp_path))


def test_released_means_need_no_second_buffer(tmp_path):
    def work(worker):
        model, _, group = distributed(worker, LARGE, keeps=True)
        buffers = []
        for _ in range(2):
            model[0].sum().backward()
            buffers += group.reducers[0].means()
            group.reducers[0].release()
        return buffers[0] is buffers[1]

    assert all(together(work, tmp_path))


@TRANSPORTS
@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.sweep_except("2-Int8-stream", "3-BFloat16-stream", "2-Int8-collectives", "2-BFloat16-collectives")
def test_rounding_errors_do_not_add_up(workers, encoding, streams, tmp_path, monkeypatch):
    monkeypatch.setattr(ring_rounds, "PIECE_BYTES", 4096)
    steps = 15
    lengths = (1, 20_001)

    def work(worker):
        model, optimizer, _ = distributed(worker, *lengths, 5)
        for step in range(steps):
            optimizer.zero_grad()
            sum((model[i] * values(worker.rank, length)).sum() for i, length in enumerate(lengths)).backward()
            if not step:
                first = model[1].grad.clone()
            optimizer.step()
        assert model[2].grad is None
        return first, model[1].detach()

    (first, weights), *others = together(work, tmp_path, workers, streams=streams, encoding=encoding)
    mean = sum(values(rank, lengths[1]) for rank in range(workers)) / workers
    one_step = (first - mean).norm()
    assert 0 < one_step < 0.02 * mean.norm()
    # The library's additions in bfloat16 round too, and those errors are not fed back.
    allowed = 0.8 * steps if encoding is Encoding.BFLOAT16 and not streams else 2
    assert (weights + steps * mean).norm() < allowed * one_step
    assert all(torch.equal(weights, other) for _, other in others)


def test_quantized_sum_takes_as_many_operators_with_any_number_of_workers():
    class Counter(torch.overrides.TorchFunctionMode):
        count = 0

        def __torch_function__(self, function, types, arguments=(), keywords=None):
            self.count += 1
            return function(*arguments, **(keywords or {}))

    def all_to_all(into, rows):
        into.copy_(rows)
        return SimpleNamespace(wait=lambda: None)

    def operators(workers):
        group = SimpleNamespace(size=lambda: workers, rank=lambda: 1, all_to_all=all_to_all)
        with Counter() as counter:
            QuantizedSum(group, torch.ones(20_001), torch.zeros(20_001), Encoding.INT8).wait()
        return counter.count

    assert operators(16) == operators(2)


def neighbor(seconds):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends = [(socket.create_connection(listener.getsockname()), listener.accept()[0]) for _ in range(2)]
    (outgoing, incoming), others = zip(*ends, strict=True)
    return StreamRing(RingLinks(outgoing, incoming, timedelta(seconds=seconds)), 0, 2), others


@pytest.mark.parametrize("fault", ["closed", "silent", "bug"])
def test_stream_error_reaches_every_waiting_reduction(fault):
    ring, others = neighbor(0.05 if fault == "silent" else 600)
    tensor = torch.ones(8)
    if fault == "closed":
        others[0].shutdown(socket.SHUT_RDWR)
    started = [ring.mean([Summand(tensor, None if fault == "bug" else tensor)], 2) for _ in range(2)]
    for reduction in started:
        with pytest.raises(AttributeError if fault == "bug" else RuntimeError) as raised:
            reduction.wait()
        assert failure.broken_ring(raised.value) == (fault != "bug")
        assert failure.too_late(raised.value) == (fault == "silent")
    assert others[0].recv(100) == b"", "nothing is sent to a neighbor that is not ready"
    ring.close()
    for each in others:
        each.close()


@pytest.mark.parametrize(
    ("model_mib", "asked", "expected"), [(16, None, 4), (160, None, 10), (1000, None, 25), (160, 4, 4)]
)
def test_bucket_size_follows_model_size_unless_set(model_mib, asked, expected):
    parameters = [torch.empty(1 << 18)] * model_mib
    buckets = BucketPolicy.of(Gradients(bucketMib=asked), 2).buckets(parameters, 2, keeps=False)
    assert len(buckets[0].parameters) == expected
    assert json.loads(Gradients(bucketMib=asked).model_dump_json(exclude_defaults=True)) == (
        {"bucket_mib": 4} if asked else {}
    )
