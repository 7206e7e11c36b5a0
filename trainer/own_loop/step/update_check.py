"""Validates an `everstep update` request while the worker continues to train.

The check runs in a subprocess, so that a crash or a hang in it does not affect the worker.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from threading import Thread
from typing import Final

import msgspec

from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked
from everstep.health.formatting import duration
from everstep.trainer.config.payload import Payload
from everstep.trainer.script import code_archive

CHECK: Final = "everstep.trainer.own_loop.inspection.stage_update"


def begin_check(
    payload: Payload, member: Member, send: Callable[[UpdateChecked], None], order: CheckUpdate
) -> None:
    """Validate an `everstep update` request in a background thread, and pass the result to `send`.

    `order` is the controller's request, and names the worker that must do the check. Nothing
    happens unless that is this worker, `member`.
    """
    if order.member == member:
        Thread(target=lambda: send(checked(payload, order)), name="update", daemon=True).start()


def checked(payload: Payload, order: CheckUpdate) -> UpdateChecked:
    """Validate an `everstep update` in a subprocess. Return a result even if that process fails."""
    command = (
        f"import sys; sys.path[:] = {sys.path!r}; "
        f"from everstep.elastic.linux.system_calls import end_with; end_with({os.getpid()}); "
        f"from {CHECK} import main; main()"
    )
    cpu_only = {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    health = payload.config.health
    seconds = health.spawn_timeout_seconds + health.data_timeout_seconds
    try:
        ended = subprocess.run(
            [sys.executable, "-c", command],
            input=msgspec.json.encode((payload.model_dump_json(), order)),
            capture_output=True,
            env=os.environ | cpu_only | code_archive.environment(),
            timeout=seconds,
        )
        if not ended.returncode:
            return msgspec.json.decode(ended.stdout.splitlines()[-1], type=UpdateChecked)
        stderr = ended.stderr.decode(errors="replace")[-2000:]
        problem = f"the check of the update exited with code {ended.returncode}:\n{stderr}"
    except subprocess.TimeoutExpired:
        problem = (
            f"the update's data could not be opened within {duration(seconds)}. Check the file "
            f"system from which {order.member.device} reads the data."
        )
    except (OSError, msgspec.DecodeError) as error:
        problem = f"the check of the update could not run on {order.member.device}: {error}"
    return UpdateChecked(order.request.id, problem=problem)
