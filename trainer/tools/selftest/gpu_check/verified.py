"""The checks that run `everstep verify` on the same script, each with other flags."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import msgspec

from everstep.elastic.protocol.journal.checkpoints import SnapshotCostEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.elastic.snapshots.pace import WINDOW_STEPS
from everstep.trainer.tools.selftest.commands import EVERSTEP, RunError, command, log_tail, wait_for
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies
from everstep.trainer.tools.selftest.gpu_check.session import (
    Row,
    RowVerdict,
    Session,
    measured,
    needs,
    promise,
)
from everstep.trainer.tools.verify.report import Report, Result, Trial
from everstep.trainer.tools.verify.table import TITLES

JOBS = 5
"""The most jobs that one `everstep verify` runs."""
MAX_MEMORY = 1.01
CHECKS_BYTES = 32 << 10
"""Room for what the checks for wrong results keep, which shows only in a tiny model."""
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
NO_DROPOUT = "--hidden-dropout 0 --attention-dropout 0"
FULL_GRAPHS = f"""--cuda-graph-impl full_iteration --te-rng-tracker --cuda-graph-warmup-steps 2
--no-check-for-nan-in-loss-and-grad {NO_DROPOUT}"""
"""With --optimizer-cuda-graph too, Megatron 0.21 cannot save its distributed optimizer."""
BLOCK_SCALED = {
    "MXFP8": """--fp8-format e4m3 --fp8-recipe mxfp8 --fp8-param-gather
        --reuse-grad-buf-for-mxfp8-param-ag""",
    "NVFP4": "--fp4-format e2m1 --fp4-param-gather",
}
PRECISION_AWARE = "--use-precision-aware-optimizer"
RARER_STATE = {
    "precision-aware optimizer": f"{PRECISION_AWARE} --exp-avg-dtype bf16 --exp-avg-sq-dtype fp16",
    "CPU offload": f"{PRECISION_AWARE} --optimizer-cpu-offload --overlap-cpu-optimizer-d2h-h2d",
    "FP8 parameter gather": f"{DELAYED_FP8} --fp8-param-gather",
    "precision-aware FP8 weights": f"""{DELAYED_FP8} --fp8-param-gather {PRECISION_AWARE}
        --main-params-dtype fp16""",
    "FP8 moments": f"{PRECISION_AWARE} --exp-avg-dtype fp8 --exp-avg-sq-dtype fp8",
    "FSDP": """--use-megatron-fsdp --data-parallel-sharding-strategy optim_grads_params
        --ckpt-format fsdp_dtensor --megatron-fsdp-main-grads-dtype fp32""",
    "Muon": "--optimizer muon",
}
"""Flags of jobs that store their state in unusual ways."""


def bfloat16(session: Session) -> Iterator[Row]:
    """Compare results, step time and memory with torchrun's, without failures and after a kill."""
    report = _verify(session, "")
    yield from _rows(session, report, Trial.NO_FAILURE, Trial.KILL, Trial.IN_PLACE)
    stock, ours = (row.peak_memory_bytes for row in report.rows[:2])
    if stock and ours:
        fits = ours < MAX_MEMORY * stock + CHECKS_BYTES
        yield promise("peak memory relative to torchrun", fits, ours / stock)
    if report.costs:
        yield session.timed("torchrun: step time, ms", 1e3 * report.costs["step"])
        yield session.timed("torchrun: time to start, s", report.costs["restart"])
    for entry in read_journal(Path(report.run_dir, "kill", "run")):
        if isinstance(entry, SnapshotCostEntry) and entry.overhead is not None:
            yield session.timed("snapshot overhead in everstep status, %", 100 * entry.overhead)
            return


def reduced_tp(session: Session, has_graphs: bool = False, fp8: bool = False) -> Iterator[Row]:
    """Compare a job that loses a GPU with torchrun, if its replica is dropped and if it is kept."""
    machine = session.machine
    if fp8 and (machine.is_emulated or not machine.has_fp8):
        yield needs("real GPUs with FP8, and Transformer Engine", remedies.FP8)
    elif has_graphs and (machine.is_emulated or not launchers.has_engine()):
        yield needs("real GPUs, and Transformer Engine", remedies.ENGINE)
    else:
        flags = f"--tensor-model-parallel-size {session.gpus // 2}"
        if launchers.has_engine():
            flags += " --sequence-parallel"
        if fp8:
            flags += f" {DELAYED_FP8} --fp8-param-gather"
        if has_graphs:
            flags += f" {CUDA_GRAPHS}"
        yield from _shrunk(session, flags)


def context_parallel(session: Session) -> Iterator[Row]:
    """Compare a job with CP2 with torchrun, after one of its two replicas has gone to TP1."""
    if not launchers.has_engine():
        yield needs("Transformer Engine", remedies.ENGINE)
    else:
        layout = "--tensor-model-parallel-size 2 --sequence-parallel --context-parallel-size 2"
        yield from _shrunk(session, layout)


def fewer_stages(session: Session) -> Iterator[Row]:
    """Compare a job of two pipelines with torchrun, after one of them has lost a stage."""
    flags = f"""--pipeline-model-parallel-size {session.gpus // 2}
    --num-layers {session.gpus} --num-layers-per-virtual-pipeline-stage 1"""
    return _shrunk(session, flags)


def _shrunk(session: Session, flags: str) -> Iterator[Row]:
    report = _verify(session, f"{NO_DROPOUT} {flags}", shrinks=True)
    yield from _rows(session, report, Trial.FEWER_REPLICAS, Trial.REDUCED_TP)
    yield from _forecasts(session, report)


def _forecasts(session: Session, report: Report) -> Iterator[Row]:
    """Compare the step time and the full replicas' peak after the loss of a GPU with the plan."""
    shrunk = "in-place" if Path(report.run_dir, "in-place").exists() else "kill"
    folders = {Trial.FEWER_REPLICAS: shrunk, Trial.REDUCED_TP: "reduced-tp"}
    healthy = next(row.step_seconds for row in report.rows if row.trial is Trial.NO_FAILURE)
    for row in report.rows:
        if row.trial not in folders or not (row.step_seconds or row.peak_memory_bytes):
            continue
        title = TITLES[row.trial]
        journal = read_journal(Path(report.run_dir, folders[row.trial], "run"))
        *_, plan = (entry for entry in journal if isinstance(entry, PlanEntry))
        if healthy and row.step_seconds and plan.throughput:
            yield session.timed(f"{title}: time of one step, ms", 1e3 * row.step_seconds)
            yield session.timed(f"{title}: forecast step time, ms", 1e3 * healthy / plan.throughput)
        if row.peak_memory_bytes and isinstance(plan.expected_peak_bytes, int):
            ratio = row.peak_memory_bytes / plan.expected_peak_bytes
            yield measured(f"{title}: peak memory relative to the plan", ratio)


def delayed_fp8(session: Session) -> Iterator[Row]:
    """Check that FP8's delayed scaling factors, which depend on earlier steps, survive a kill."""
    can_run = session.machine.has_fp8 and not session.machine.is_emulated
    return _killed(session, DELAYED_FP8, can_run, "a real GPU with FP8", remedies.FP8)


def cuda_graphs(session: Session) -> Iterator[Row]:
    """Check that a job with CUDA graphs survives a kill.

    Graphs have their own kind of RNG state, and no other thread may disturb their capture.
    """
    return _killed(session, CUDA_GRAPHS, launchers.has_engine(), "a GPU", remedies.ENGINE)


def full_graphs(session: Session) -> Iterator[Row]:
    """Check that a job whose graphs contain collectives survives a kill."""
    return _killed(session, FULL_GRAPHS, launchers.has_engine(), "a GPU", remedies.ENGINE)


def block_scaled(session: Session, name: str) -> Iterator[Row]:
    """Check that a job of `BLOCK_SCALED` survives a kill, and the loss of a GPU."""
    if session.machine.is_emulated or not session.machine.has_fp4:
        yield needs(f"real GPUs with {name}, and Transformer Engine", remedies.FP4)
    else:
        flags = f"{NO_DROPOUT} --tensor-model-parallel-size 2 --sequence-parallel"
        report = _verify(session, f"{flags} {BLOCK_SCALED[name]}", shrinks=True)
        kills = Trial.KILL, Trial.IN_PLACE
        yield from _rows(
            session, report, Trial.NO_FAILURE, *kills, Trial.FEWER_REPLICAS, Trial.REDUCED_TP
        )


def rarer_state(session: Session, name: str) -> Iterator[Row]:
    """Check that a job of `RARER_STATE` survives a kill."""
    can_run = launchers.has_engine()
    needed = "a GPU"
    remedy = remedies.ENGINE
    if "FP8" in name:
        can_run = session.machine.has_fp8 and not session.machine.is_emulated
        needed = "a real GPU with FP8"
        remedy = remedies.FP8
    elif name == "Muon":
        needed = "a version of emerging-optimizers that this megatron-core accepts"
        remedy = remedies.MUON
        can_run = can_run and _has_muon()
    return _killed(session, RARER_STATE[name], can_run, needed, remedy)


def _has_muon() -> bool:
    muon = import_module("megatron.core.optimizer.emerging_optimizers")
    return bool(muon.HAVE_EMERGING_OPTIMIZERS)


def _killed(session: Session, flags: str, can_run: bool, gpu: str, remedy: str) -> Iterator[Row]:
    if not can_run:
        yield needs(f"{gpu}, and Transformer Engine", remedy)
    else:
        yield from _rows(
            session, _verify(session, flags), Trial.NO_FAILURE, Trial.KILL, Trial.IN_PLACE
        )


def _rows(session: Session, report: Report, *trials: Trial) -> Iterator[Row]:
    """Yield the results of some trials. These jobs are deterministic, so each must be verified."""
    stock = report.rows[0].step_seconds
    for row in (row for row in report.rows if row.trial in trials):
        title = TITLES[row.trial]
        holds = row.result in (Result.SAME_BITS, Result.CLOSE)
        if (row.trial, row.result) == (Trial.IN_PLACE, Result.SKIPPED):
            yield Row(title, RowVerdict.NOT_TRIED, row.details, remedies.IN_PLACE)
            continue
        found = row.result, None if holds else row.first_difference, row.details.partition("\n")[0]
        yield promise(f"{title}: trains as under torchrun", holds, "; ".join(filter(None, found)))
        if stock and row.step_seconds:
            yield session.timed(
                f"{title}: step time relative to torchrun", row.step_seconds / stock
            )
        if row.recovery_seconds:
            yield session.timed(f"{title}: time to recover, s", sum(row.recovery_seconds.values()))


def _verify(session: Session, flags: str, *, shrinks: bool = False) -> Report:
    """Run `everstep verify`. It takes a GPU away only if the job `shrinks`."""
    folder = session.folder / "verify"
    sizes = launchers.model_for(session)
    gpus = session.gpus
    options = [f"--run-dir={folder}", "--set=health.burn_in='off'"]
    if not shrinks:
        options.append(f"--set=parallel.min_replicas={gpus}")
    if session.is_measurable and not flags:
        # The ranks must have measured the snapshots' cost before the kill.
        options.append(f"--steps={WINDOW_STEPS + 10}")
    if flags in RARER_STATE.values():
        # These test the snapshots, and more jobs would not fit into the time limit.
        options.append("--set=megatron.recovery=restart")
    saved = shlex.quote(str(folder / "saved"))
    saves = f"--save {saved} --load {saved} --save-interval 100"
    training = f"--deterministic-mode --train-iters 1000 {saves}"
    script = launchers.script_line(gpus, folder / "records.jsonl", sizes, training, flags)
    connections = "8" if "--use-megatron-fsdp" in flags else "1"
    environment = DETERMINISTIC | {"CUDA_DEVICE_MAX_CONNECTIONS": connections}
    log = session.folder / f"{folder.name}.log"
    seconds = session.limit_for(JOBS)
    try:
        with command(
            [sys.executable, *EVERSTEP, "verify", *options, *script], log, environment
        ) as it:
            wait_for(it, log, lambda: f"everstep verify: {_last_line(log)}", seconds, None)
        return msgspec.json.decode((folder / "verify.json").read_bytes(), type=Report)
    except (RunError, FileNotFoundError):
        raise RunError(f"everstep verify did not finish. Its output is in {log}.") from None


def _last_line(log: Path) -> str:
    return log_tail(log).strip().rpartition("\n")[2][:100] or "starting"
