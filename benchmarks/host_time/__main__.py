"""Measure everstep's CPU time in a training step, and its threads' time with the GIL.

    python -m benchmarks.host_time [--against COMMIT] [--tensors 1000 10000] [--rounds 1]

The jobs have 1,000 and 10,000 tensors of state and one rank, which therefore has all duties: it
counts the votes, reads the loss, and writes to TensorBoard if that is installed. All times are CPU
times of threads, which double on a busy machine. `probe.py` and `gil.c` explain how they are
measured. Heartbeats cost time by the second, so one step is prolonged for them. With --against, the
two versions take turns. The benchmark needs a C compiler, and the larger job takes ten minutes.

The training thread's time is spread over hooks, the recording of four microbatches, votes and
reports, and no function takes 0.5 ms. It reads 128 tensors for the optimizer's sums, and all once
per round, which the median leaves out. A snapshot's thread reads every tensor's address and
passes every tensor to torch, so its time grows with them. FP8 parameters, FSDP and many persistent
buffers take longer.

Two costs go by the second, and so weigh more in the larger job's long steps. A look at the host's
memory takes 2 ms, every 10 s if much is free. Heartbeats hold the GIL for 0.3 ms per second, or
1.3 ms while the rank neither reads a microbatch nor computes attention.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
from collections import defaultdict
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

from benchmarks.host_time import gil, probe
from benchmarks.lib import launching
from benchmarks.lib.checkouts import OURS, export
from benchmarks.lib.common import ROOT, run_main
from everstep.trainer.tools.selftest.commands import RunError, progress, scratch_folder
from everstep.trainer.tools.selftest.gpu_check import launchers

TENSORS, LIMIT_SECONDS = (1000, 10_000), 1800.0
TRAINING, GIL, LONGEST = "training thread", "GIL, all holds", "GIL, longest hold"
HEARTBEAT = "GIL, heartbeat in a long step"
TARGET_MILLISECONDS = {TRAINING: 2.0, GIL: 1.0, LONGEST: 1.0, HEARTBEAT: 1.0}

Run = dict[str, Any]


def measure(checkout: Path, folder: Path, tensors: int) -> Run:
    """Run the job with the everstep of `checkout`, and return what the probe has found."""
    folder.mkdir()
    # A layer has 12 parameters. Each has a master weight and two moments, and in torch a step.
    layers = -(-tensors // (12 * (3 if launchers.has_engine() else 4)))
    flags = [launchers.TINY, f"--num-layers {layers} --train-iters {probe.ALL_STEPS}"]
    if find_spec("tensorboard"):
        flags.append(f"--tensorboard-dir {folder}/tensorboard")
    first = {"PYTHONPATH": f"{checkout}/src:{ROOT}", "LD_PRELOAD": gil.build(folder)}
    variables = {name: f"{it}:{os.environ.get(name, '')}".strip(":") for name, it in first.items()}
    # Every measured step must have a snapshot, as in the releases that lack this setting.
    has_pace = (checkout / "elastic/snapshots/pace.py").exists()
    settings = ["megatron.max_snapshot_overhead=null"] * has_pace
    launcher = launchers.everstep(settings=settings)
    launcher = replace(launcher, environment=variables)
    results = folder / "host-time.json"
    with patch.object(launchers, "SCRIPT", _probed_script(results)):
        launching.run(launcher, folder / "job", 1, *flags, limit_seconds=LIMIT_SECONDS)
    if not results.exists():
        output = (folder / "job/log").read_text()
        raise RunError(f"{output}\nThe probe did not finish. See above whether its rank restarted.")
    found: Run = json.loads(results.read_text())
    if not Path(found["source"]).is_relative_to(checkout):
        raise RunError(f"The job ran the everstep in {found['source']}, not in {checkout}.")
    if not any(found["holds"]):
        raise RunError("gil.c does not recognize the GIL of this Python.")
    return found


def _probed_script(results: Path) -> Path:
    """Write a copy of the script that installs the probe, however its process has started.

    Outside everstep's package, the script's own time does not count as everstep's either.
    """
    before, call, after = launchers.SCRIPT.read_text().rpartition("    main()")
    install = f"    from {probe.__name__} import install\n    install({str(results)!r})\n"
    script = results.with_name("pretrain.py")
    script.write_text(before + install + call + after)
    return script


def figures(runs: list[Run]) -> dict[str, float]:
    """Return the milliseconds of the median step."""
    totals, holds = _steps(runs, "totals"), _steps(runs, "holds")
    longest = [max((own for _, own, _ in step), default=0) for step in holds]
    seconds = {
        TRAINING: median(step[probe.OURS] for step in totals),
        "  left out for the emulator": median(step.get(probe.EMULATOR, 0) for step in totals),
        "  left out for the probe": median(step[probe.PROBE] for step in totals),
        GIL: median(sum(own for _, own, _ in step) for step in holds),
        "  left out for emulated copies": median(sum(it for *_, it in step) for step in holds),
        LONGEST: median(longest),
        "  in the worst step": max(longest),
    }
    return {name: 1e3 * value for name, value in seconds.items()}


def heartbeat_figures(runs: list[Run]) -> dict[str, float]:
    """Return the milliseconds for which the heartbeat thread holds the GIL in a second."""
    moving, stopped = map(median, zip(*(run["heartbeat"] for run in runs), strict=True))
    return {HEARTBEAT: 1e3 * moving, "  once progress has stopped": 1e3 * stopped}


def report(versions: dict[str, list[Run]], functions: int) -> None:
    """Print the figures of all versions, and where each spends its time."""
    ours = versions[OURS]
    print(
        f"\n{ours[0]['tensors']} tensors and {launchers.MICROBATCHES} microbatches on "
        f"{'a GPU' if launching.has_real_gpus() else 'an emulated GPU'}, "
        f"{'with' if find_spec('tensorboard') else 'without'} TensorBoard"
    )
    for title, find in ("CPU ms per step", figures), ("CPU ms per second", heartbeat_figures):
        print(f"\n{title:<32}", *(f"{version:>14}" for version in versions))
        _print_rows([find(runs) for runs in versions.values()])
    for version, runs in versions.items():
        _print_largest(f"{version}, GIL by thread", [*map(_by_thread, _steps(runs, "holds"))], None)
        title = f"{version}, training thread by function, in steps that the probe slows down more"
        _print_largest(title, _steps(runs, "functions"), functions)


def _print_rows(columns: list[dict[str, float]]) -> None:
    for name, value in columns[-1].items():
        cells = [f"{column[name]:14.2f}" for column in columns]
        if target := TARGET_MILLISECONDS.get(name):
            cells += [f" ratio {value / column[name]:.2f}," for column in columns[:-1]]
            cells.append(f" target {target:g}: {'met' if value <= target else 'missed'}")
        print(f"{name:<32}", *cells)


def _steps(runs: list[Run], kind: str) -> list[Any]:
    return [step for run in runs for step in run[kind]]


def _by_thread(holds: list[tuple[str, float, float]]) -> probe.Seconds:
    seconds: probe.Seconds = defaultdict(float)
    for thread, own, _ in holds:
        seconds[thread] += own
    return seconds


def _print_largest(title: str, steps: list[probe.Seconds], count: int | None) -> None:
    names = {name for step in steps for name in step} - {probe.EMULATOR, probe.PROBE}
    rows = [(median(step.get(name, 0) for step in steps), name) for name in names]
    print(f"\n{title}:")
    for seconds, name in sorted(rows, reverse=True)[:count]:
        print(f"{1e3 * seconds:8.3f}  {name}")


def main() -> None:
    """Measure, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--against", metavar="COMMIT", help="Compare with this commit.")
    parser.add_argument("--tensors", type=int, nargs="+", default=TENSORS, help="Sizes of state.")
    parser.add_argument("--rounds", type=int, default=1, help="Jobs of each version.")
    parser.add_argument("--functions", type=int, default=10, help="Slowest functions to list.")
    options = parser.parse_args()
    if min(options.rounds, options.functions, *options.tensors) < 1:
        parser.error("--rounds, --functions and --tensors must be at least 1.")
    if not (launchers.has_megatron_training() and shutil.which("cc")):
        raise RunError(f"This benchmark needs a C compiler, and {launchers.NEEDED}.")
    with scratch_folder() as scratch:
        checkouts = {OURS: ROOT}
        if commit := options.against:
            checkouts = {commit: export(commit, scratch / "checkout"), **checkouts}
        for tensors in dict.fromkeys(options.tensors):
            versions: dict[str, list[Run]] = {version: [] for version in checkouts}
            for number in range(options.rounds):
                for version in reversed(checkouts) if number % 2 else checkouts:
                    progress(f"{version}, {tensors} tensors: run {number + 1} of {options.rounds}")
                    folder = scratch / f"{tensors}-{number}-{version == OURS}"
                    versions[version].append(measure(checkouts[version], folder, tensors))
            report(versions, options.functions)


if __name__ == "__main__":
    run_main(main)
