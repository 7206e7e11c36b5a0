"""A PyTorch DDP script that knows nothing of Megatron or everstep, and has its own checkpoint.

Its arguments are a directory, and optionally what goes wrong in step 5: `kill`, `bug` or `wait`.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

folder, trouble = Path(sys.argv[1]), sys.argv[2:]
dist.init_process_group("gloo")
rank, first = dist.get_rank(), 0
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
if (checkpoint := folder / "checkpoint.pt").exists():
    first, weights = torch.load(checkpoint)
    model.load_state_dict(weights)
print(f"rank {rank} begins at step {first}")

for step in range(first, 8):
    if step == 5 and trouble == ["wait"]:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(f"rank {rank} got SIGTERM"))
        (folder / f"waits-{os.getpid()}").touch()
        signal.pause()
    if (step, rank) == (5, 1):
        assert trouble != ["bug"], "a bug in the script"
        if trouble == ["kill"] and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
    torch.manual_seed(2 * step + rank)
    model.zero_grad()
    model(torch.randn(3, 4)).square().mean().backward()
    for weight in model.parameters():
        weight.data -= 0.1 * weight.grad
    if rank == 0 and step % 4 == 3:
        torch.save((step + 1, model.state_dict()), checkpoint)
dist.destroy_process_group()
