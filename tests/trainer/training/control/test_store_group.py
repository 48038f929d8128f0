"""torch.distributed's collectives over the store, as the integrations use them."""

import pytest

pytestmark = pytest.mark.slow

START = """
import pytest, torch, torch.distributed as dist
import paceline
from paceline.integrations import environment

environment.initialize_process_group()
rank = dist.get_rank()
"""
COLLECTIVES = """
assert (rank, dist.get_world_size()) == (paceline.rank(), 3)
for op, expected in [("SUM", 9), ("AVG", 3), ("PRODUCT", 24), ("MIN", 2), ("MAX", 4)]:
    for dtype in (torch.int64, torch.bfloat16):
        value = torch.tensor(rank + 2, dtype=dtype)
        dist.all_reduce(value, getattr(dist.ReduceOp, op), async_op=True).wait()
        assert value.item() == expected, op

large = [torch.randn(700, 300, generator=torch.Generator().manual_seed(n)).t() for n in range(3)]  # Two rounds each.
found = [torch.empty(300, 700) for _ in range(3)]
dist.all_gather(found, large[rank])
assert all(map(torch.equal, found, large))
with torch.inference_mode():
    joined = torch.empty(6, dtype=torch.bool)
    (getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor)(joined, torch.tensor([True, rank == 1]))
assert joined.tolist() == [True, False, True, True, True, False]
dist.all_gather([torch.empty(0)] * 3, torch.empty(0))

own = large[rank].clone()
dist.broadcast(own, 2)
assert torch.equal(own, large[2])
value = torch.tensor([1.0])
dist.reduce(value, 1)
assert value.item() == (3 if rank == 1 else 1)
objects = [None] * 3
dist.gather_object("x" * rank, objects if rank == 0 else None)
assert objects == (["", "x", "xx"] if rank == 0 else [None] * 3)
dist.all_gather_object(objects, "y" * rank)
assert objects == ["", "y", "yy"]
part = [None]
dist.scatter_object_list(part, objects if rank == 1 else None, src=1)
assert part == ["y" * rank]
dist.broadcast_object_list(part, src=2)
assert part == ["yy"]
dist.barrier()
from torch.distributed.nn.functional import all_gather
value.requires_grad_()
(torch.cat(all_gather(value)) @ torch.tensor([1.0, 2.0, 3.0])).backward()
assert value.grad.item() == 3 * (rank + 1)

with pytest.raises(paceline.UsageError, match="supports only barrier"):
    dist.send(value, (rank + 1) % 3)
with pytest.raises(paceline.UsageError, match="cannot create process groups"):
    dist.new_group(backend="gloo")
with pytest.raises(paceline.UsageError, match="cannot reduce with BXOR"):
    dist.all_reduce(torch.tensor(1), dist.ReduceOp.BXOR)
with pytest.raises(paceline.UsageError, match="every worker must make the same calls"):
    dist.all_reduce(torch.zeros(1 + rank))
print("CHECKED")
"""
CLIPPING = """
model = torch.nn.Linear(2, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=1.0))
for limit, expected in [(1.0, [-0.6, -0.8]), (None, [-3.6, -4.8]), (float("inf"), [-6.6, -8.8])]:
    optimizer.zero_grad()
    model(torch.tensor([[9.0, 0.0], [0.0, 12.0], [0.0, 0.0]])[rank]).sum().backward()
    if limit is not None:
        torch.nn.utils.clip_grad_norm_(model.parameters(), limit)
    optimizer.step()
    assert model.weight[0].tolist() == pytest.approx(expected, abs=1e-5)
"""


def test_servers_clip_the_mean_gradient_and_collectives_match_torch_and_refuse_misuse(run):
    outcome = run(START + CLIPPING + COLLECTIVES, workers=3, servers=2)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("CHECKED") == 3, outcome.output
    assert "clips its own" not in outcome.output
