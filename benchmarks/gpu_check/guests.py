"""A replica loses a GPU for good under Megatron's own loop, and continues as a guest."""

from __future__ import annotations

import json
from collections.abc import Iterator

from benchmarks.gpu_check.beside_stock import LARGE
from benchmarks.gpu_check.session import Row, Session, measured, needs, promise
from benchmarks.lib.common import read_lines
from benchmarks.lib.megatron_jobs import launchers
from benchmarks.lib.megatron_jobs.launchers import TORCHRUN, Launcher
from benchmarks.lib.megatron_jobs.records import Records

STEPS, EMULATED_STEPS = 20, 8
TOLERANCE = 0.01
"""Of the loss, relative. In bfloat16, other shards round otherwise."""
FLAGS = "--hidden-dropout 0 --attention-dropout 0 --global-batch-size 32"
KILL = {"at_step": 1, "phase": "backward", "kind": "sigkill", "target": {"replica": 1, "slot": 0}}


def beside_dropping(session: Session) -> Iterator[Row]:
    """Its losses beside torchrun's, and its step time beside that of dropping the replica."""
    machine = session.machine
    tensor = 4 if len(machine.cards) >= 8 and not machine.is_emulated else 2
    if not launchers.has_megatron_training():
        yield needs(launchers.NEEDED)
        return
    if len(machine.cards) < 2 * tensor:
        yield needs("four GPUs")
        return
    faults = session.folder / "guest-faults.yaml"
    faults.write_text(json.dumps([KILL]))
    stock = _run(session, TORCHRUN, "stock", tensor)

    def damaged(choice: str) -> Records:
        options = f"--faults={faults}", f"--set=megatron.damaged_replicas={choice}"
        return _run(session, launchers.everstep(options=options), choice, tensor)

    guest, dropped = damaged("guest"), damaged("drop")
    last = read_lines(session.folder / "damaged-guest/run/steps.jsonl")[-1]
    yield promise(f"ends with a guest at TP{tensor - 1}", [tensor - 1] in last["degrees"])
    error = max(abs(guest.losses[number] / loss - 1) for number, loss in stock.losses.items())
    yield promise("difference to the losses of torchrun", error < TOLERANCE, error)
    for what, records in ("with a guest", guest), ("without the replica", dropped):
        yield measured(f"step {what}, torchrun: 1", records.step_seconds / stock.step_seconds)


def _run(session: Session, launcher: Launcher, name: str, tensor: int) -> Records:
    is_emulated = session.machine.is_emulated
    return launchers.run(
        launcher,
        session.folder / f"damaged-{name}",
        2 * tensor,
        launchers.TINY if is_emulated else LARGE,
        f"{FLAGS} --tensor-model-parallel-size {tensor}",
        f"--train-iters {EMULATED_STEPS if is_emulated else STEPS}",
        "--sequence-parallel" * launchers.has_engine(),
        limit_seconds=session.limit_seconds,
    )
