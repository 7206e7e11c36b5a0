"""Checks that run one Megatron script under torchrun and under everstep, on Megatron's loop."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module

from benchmarks.gpu_check.session import Row, Session, measured, needs, promise
from benchmarks.lib.megatron_jobs import launchers
from benchmarks.lib.megatron_jobs.launchers import EVERSTEP, TORCHRUN, Launcher
from benchmarks.lib.megatron_jobs.records import Records

MOST_GPUS, MOST_EMULATED_GPUS = 8, 2
SAVE_INTERVAL, STEPS = 10, 20
MOST_MEMORY = 1.01
LARGE = """--num-layers 8 --hidden-size 1024 --num-attention-heads 16 --seq-length 1024
--max-position-embeddings 1024 --vocab-size 8191"""
"""Flags of a model with 110 million parameters."""
DETERMINISTIC = {
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    "NCCL_ALGO": "Ring",
    "NVTE_ALLOW_NONDETERMINISTIC_ALGO": "0",
}
DELAYED_FP8 = """--fp8-format hybrid --fp8-recipe delayed --fp8-amax-history-len 16
--fp8-amax-compute-algo max"""
"""The amax history is longer than the steps after the kill, so losing it would change the result.
"""
CUDA_GRAPHS = "--cuda-graph-impl transformer_engine --te-rng-tracker --cuda-graph-warmup-steps 2"
"""The killed process and its replacement both capture graphs while snapshots are in progress."""
PRECISION_AWARE = "--use-precision-aware-optimizer"
RARER_STATE = {
    "precision-aware optimizer": f"{PRECISION_AWARE} --exp-avg-dtype bf16 --exp-avg-sq-dtype fp16",
    "CPU offload": f"{PRECISION_AWARE} --optimizer-cpu-offload --overlap-cpu-optimizer-d2h-h2d",
    "FP8 parameter gather": f"{DELAYED_FP8} --fp8-param-gather",
    "FP8 moments": f"{PRECISION_AWARE} --exp-avg-dtype fp8 --exp-avg-sq-dtype fp8",
    "FSDP": """--use-megatron-fsdp --data-parallel-sharding-strategy optim_grads_params
        --ckpt-format fsdp_dtensor --megatron-fsdp-main-grads-dtype fp32""",
    "Muon": "--optimizer muon",
}
"""Flags of jobs that store their state in unusual ways. The job with FP8 moments takes no
snapshots."""


def bfloat16(session: Session) -> Iterator[Row]:
    """Compare results, step time and memory without failures, and results and recovery after a
    kill.
    """
    if not launchers.has_megatron_training():
        yield needs(launchers.NEEDED)
        return
    stock, ours = (_run(session, launcher, "calm") for launcher in (TORCHRUN, EVERSTEP))
    yield _same_bits("bitwise identical to torchrun", ours, stock)
    yield measured("step time, ms", 1e3 * ours.step_seconds)
    yield measured("step time relative to torchrun", ours.step_seconds / stock.step_seconds)
    memory = ours.peak_bytes / stock.peak_bytes
    yield promise("peak memory relative to torchrun", memory < MOST_MEMORY, memory)
    for launcher in EVERSTEP, TORCHRUN:
        killed = _run(session, launcher, "killed", is_killed=True)
        if launcher is EVERSTEP:
            yield _same_bits("bitwise identical after a kill", killed, stock)
        yield measured(f"{launcher.name}: time to recover, s", killed.recovery.seconds)
        yield measured(f"{launcher.name}: steps redone", killed.recovery.lost_steps)


def delayed_fp8(session: Session) -> Iterator[Row]:
    """Check that FP8's delayed scaling factors, which depend on earlier steps, survive a kill."""
    can_run = session.machine.has_fp8 and not session.machine.is_emulated
    return _killed(session, "fp8", DELAYED_FP8, can_run, "a real GPU with FP8")


def cuda_graphs(session: Session) -> Iterator[Row]:
    """Check that a job with CUDA graphs survives a kill.

    Graphs have their own kind of RNG state, and no other thread may disturb their capture.
    """
    can_run = launchers.has_engine() and not session.machine.is_emulated
    return _killed(session, "graphs", CUDA_GRAPHS, can_run, "a real GPU")


def rarer_state(session: Session, name: str) -> Iterator[Row]:
    """Check that a job of `RARER_STATE` survives a kill."""
    can_run, needed = launchers.has_engine(), "a GPU"
    if "FP8" in name:
        can_run = session.machine.has_fp8 and not session.machine.is_emulated
        needed = "a real GPU with FP8"
    elif name == "Muon":
        needed = "a version of emerging-optimizers that this megatron-core accepts"
        can_run = can_run and launchers.has_megatron_training() and _has_muon()
    return _killed(session, name.replace(" ", "-"), RARER_STATE[name], can_run, needed)


def _has_muon() -> bool:
    muon = import_module("megatron.core.optimizer.emerging_optimizers")
    return bool(muon.HAVE_EMERGING_OPTIMIZERS)


def _killed(session: Session, name: str, flags: str, can_run: bool, gpu: str) -> Iterator[Row]:
    if not launchers.has_megatron_training():
        yield needs(launchers.NEEDED)
    elif not can_run:
        yield needs(f"{gpu}, and Transformer Engine")
    else:
        stock = _run(session, TORCHRUN, name, flags)
        killed = _run(session, EVERSTEP, name, flags, is_killed=True)
        yield _same_bits("bitwise identical after a kill", killed, stock)
        yield measured("time to recover, s", killed.recovery.seconds)


def _same_bits(what: str, ours: Records, stock: Records) -> Row:
    """Compare all losses, and each rank's final weights, master weights and moments, bitwise."""
    losses = ours.losses
    if different := [number for number, loss in stock.losses.items() if losses.get(number) != loss]:
        return promise(what, False, f"the loss of iteration {different[0]} differs")
    if ours.digests != stock.digests:
        return promise(what, False, "the final weights or moments differ")
    return promise(what, True)


def _run(
    session: Session, launcher: Launcher, name: str, *flags: str, is_killed: bool = False
) -> Records:
    machine, folder = session.machine, session.folder / f"megatron-{name}-{launcher.name}"
    most, sizes = (
        (MOST_EMULATED_GPUS, launchers.TINY) if machine.is_emulated else (MOST_GPUS, LARGE)
    )
    connections = "8" if any("--use-megatron-fsdp" in flag for flag in flags) else "1"
    return launchers.run(
        launcher,
        folder,
        min(len(machine.cards), most),
        sizes,
        f"--deterministic-mode --train-iters {STEPS}",
        launchers.kill_between_checkpoints(folder, SAVE_INTERVAL) if is_killed else "",
        *flags,
        limit_seconds=session.limit_seconds,
        environment=DETERMINISTIC | {"CUDA_DEVICE_MAX_CONNECTIONS": connections},
    )
