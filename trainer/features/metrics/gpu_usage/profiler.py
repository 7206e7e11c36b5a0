"""Records a torch profiler trace of some steps of this rank, when `everstep profile` asks for it.

torch holds Python's global interpreter lock while it starts a profiler, stops it and exports its
events. The rank announces these pauses, so that they are not mistaken for hangs. The trace is
exported to the host's temporary directory, and a background thread compresses it into the run
directory, which may be slow.

The profiler is started and stopped only between two steps. Stopping waits for the GPU, which could
delay a recovery, so after a failure the trace is dropped at the next step. Any error here is
reported to the command, and training continues.
"""

from __future__ import annotations

import gc
import gzip
import json
import os
import re
import socket
import tempfile
import threading
from collections import deque
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any
from unittest.mock import patch

import torch
from msgspec.structs import replace
from torch.autograd import profiler

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.profiles import ProfileProgress, ProfileRequested, ProfileState
from everstep.elastic.worker.link import AgentLink

CHUNK_BYTES = 1 << 20
KERNEL = re.compile(rb'"cat":\s*"kernel"')
OTHER_PROFILER = (
    "the script is running its own profiler, as with Megatron's --profile. Try again after that "
    "profiler has stopped."
)


class Profiler:
    """The profiler of one worker process, which serves `everstep profile` requests from `link`."""

    def __init__(self, spec: WorkerSpec, link: AgentLink) -> None:
        self._spec = spec
        self._link = link
        self._requests: deque[ProfileRequested] = deque()
        link.on_profile = self._requests.append
        self._seen: set[int] = set()
        self._note: ProfileProgress | None = None
        """The profile that waits for its first step, or is being recorded."""
        self._profile: profiler.profile | None = None
        self._guards = ExitStack()
        self._step_range = ExitStack()
        self._writer = threading.Thread()

    def step_begins(self, step: int, plan: Plan, rank: int) -> None:
        """Start, advance or export the profile. The training thread calls this before each step."""
        generation = plan.generation
        if self._note is not None and self._note.generation != generation:
            self.plan_ends()
        while self._requests:
            self._take(self._requests.popleft(), generation, rank)
        if (note := self._note) is None or step < note.first_step:
            return
        try:
            self._step_range.close()
            if self._profile is None:
                self._start(replace(note, first_step=step), len(plan.placement))
            elif step >= note.first_step + note.steps:
                self._export(note)
            if self._profile is not None:
                # TensorBoard and Holistic Trace Analysis find the steps by this name.
                self._step_range.enter_context(profiler.record_function(f"ProfilerStep#{step}"))
        except Exception as error:
            self._give_up(f"{type(error).__name__}: {error}")

    def plan_ends(self) -> None:
        """Drop the profile that is being recorded, if any. This waits for the GPU."""
        self._give_up("a new generation of the job interrupted the profile")

    def _take(self, request: ProfileRequested, generation: int, rank: int) -> None:
        if request.id in self._seen or request.generation != generation:
            return
        self._seen.add(request.id)
        if rank not in request.ranks:
            return
        who = (self._spec.member, rank)
        steps = (request.first_step, request.steps)
        note = ProfileProgress(request.id, generation, *who, ProfileState.STARTING, *steps)
        if self._note is not None or self._writer.is_alive():
            self._report(note, ProfileState.FAILED, problem="an earlier profile is not done yet")
            return
        self._note = note

    def _start(self, note: ProfileProgress, ranks: int) -> None:
        self._note = note
        self._report(note, ProfileState.STARTING)
        if _is_another_profiler_on():
            self._give_up(OTHER_PROFILER)
            return
        can_trace_gpu = profiler.ProfilerActivity.CUDA in torch.profiler.supported_activities()
        device = "cuda" if can_trace_gpu else None
        self._profile = profiler.profile(use_device=device, use_kineto=True)
        self._profile.__enter__()
        world = json.dumps({"rank": note.rank, "world_size": ranks})
        torch.autograd._add_metadata_json("distributedInfo", world)
        self._yield_to(profiler.profile, "__init__")
        self._yield_to(profiler.emit_nvtx, "__enter__")
        self._report(note, ProfileState.RECORDING)

    def _yield_to(self, owner: type, name: str) -> None:
        """Abandon the profile when the script starts its own profiler, as two cannot coexist."""
        original = getattr(owner, name)
        training = threading.get_ident()

        def yielding(*args: Any, **kwargs: Any) -> Any:
            if threading.get_ident() == training:
                self._give_up(OTHER_PROFILER)
            return original(*args, **kwargs)

        self._guards.enter_context(patch.object(owner, name, yielding))

    def _stop(self, note: ProfileProgress) -> profiler.profile:
        self._report(note, ProfileState.STOPPING)
        profile = self._profile
        self._profile = None
        assert profile is not None
        self._guards.close()
        self._step_range.close()
        profile.__exit__(None, None, None)
        return profile

    def _export(self, note: ProfileProgress) -> None:
        with tempfile.TemporaryDirectory(prefix="everstep-profile-") as folder:
            self._stop(note).export_chrome_trace(f"{folder}/trace.json")
            # The open file is unlinked here, so that nothing is left if the rank is killed.
            exported = _open_if_complete(Path(folder, "trace.json"))
        self._note = None
        self._report(note, ProfileState.WRITING)
        self._writer = threading.Thread(None, self._write, "profile", (note, exported), daemon=True)
        self._writer.start()

    def _write(self, note: ProfileProgress, exported: IO[bytes]) -> None:
        folder = self._spec.error_file.parent.absolute() / f"profile-{note.first_step}-{note.id}"
        trace = folder / f"rank-{note.rank}.pt.trace.json.gz"
        partial = trace.with_suffix(".partial")
        lacks_kernels = True
        try:
            with exported:
                folder.mkdir(parents=True, exist_ok=True)
                with gzip.open(partial, "wb", compresslevel=1) as compressed:
                    while chunk := exported.read(CHUNK_BYTES):
                        lacks_kernels = lacks_kernels and not KERNEL.search(chunk)
                        compressed.write(chunk)
            partial.rename(trace)
        except OSError as error:
            with suppress(OSError):
                partial.unlink()
            self._report(note, ProfileState.FAILED, problem=f"{trace} cannot be written: {error}")
            return
        problem = (
            "the trace has no CUDA kernels, because torch lacks CUPTI on this host or another "
            "tool, such as nsys, is using CUPTI"
        )
        where = {"host": socket.gethostname(), "path": str(trace)}
        self._report(note, ProfileState.WRITTEN, problem=problem if lacks_kernels else "", **where)

    def _give_up(self, problem: str) -> None:
        note = self._note
        self._note = None
        if note is not None:
            if self._profile is not None:
                with suppress(Exception):
                    self._stop(note)
            self._report(note, ProfileState.FAILED, problem=problem)

    def _report(self, note: ProfileProgress, state: ProfileState, **kwargs: str) -> None:
        self._link.send(replace(note, state=state, **kwargs))


def _is_another_profiler_on() -> bool:
    """Return whether the script is running a torch profiler.

    torch does not report a profiler that is in its warm-up phase, so its object is searched for.
    """
    return torch.autograd._profiler_enabled() or any(
        type(candidate) is profiler.profile
        and candidate.entered
        and candidate.kineto_results is None
        for candidate in gc.get_objects()
    )


def _open_if_complete(path: Path) -> IO[bytes]:
    """Open an exported trace, or raise OSError if it is incomplete, which torch only logs."""
    with suppress(OSError), ExitStack() as opened:
        file = opened.enter_context(path.open("rb"))
        file.seek(-64, os.SEEK_END)
        if file.read().rstrip().endswith(b"}"):
            file.seek(0)
            opened.pop_all()
            return file
    raise OSError(f"torch could not export the trace to {path.parents[1]}. Free some space there.")
