"""Calls a function that needs torch in a subprocess that sees no GPU."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TypeVar

import msgspec

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.script import snapshot

Result = TypeVar("Result")


def run_in_subprocess(function: str, question: bytes, kind: type[Result], doing: str) -> Result:
    """Call ``module:function`` with `question` in a subprocess, and return its result as `kind`.

    `doing` describes the work to the user, as in "checking the model". Any exception of the
    function is raised as ModelRefused.
    """
    refusal, result = msgspec.json.decode(_ask(function, question, doing))
    if refusal:
        raise ModelRefused(refusal)
    return msgspec.convert(result, kind)


def _ask(function: str, question: bytes, doing: str) -> bytes:
    activity = doing[:1].upper() + doing[1:]
    print(f"{activity}, which takes a few seconds.", file=sys.stderr, flush=True)
    command = (
        f"import sys; sys.path[:] = {sys.path!r}; "
        f"from everstep.elastic.linux.system_calls import end_with; end_with({os.getpid()}); "
        f"from everstep.trainer.inspection.model import main; main({function!r})"
    )
    cpu_only = {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1", "TORCHDYNAMO_DISABLE": "1"}
    environment = os.environ | cpu_only | snapshot.environment()
    ended = subprocess.run(
        [sys.executable, "-c", command], input=question, capture_output=True, env=environment
    )
    if ended.returncode:
        errors = ended.stderr.decode(errors="replace")[-2000:]
        raise ModelRefused(f"{activity} failed with exit code {ended.returncode}:\n{errors}")
    return ended.stdout.splitlines()[-1]
