"""A worker has an update checked while it trains.

The check has a process of its own, so that neither a crash nor a hang in it reaches the worker.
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
from everstep.trainer.script import snapshot

CHECK: Final = "everstep.trainer.inspection.stage_update"


def begin_check(
    payload: Payload, member: Member, send: Callable[[UpdateChecked], None], order: CheckUpdate
) -> None:
    """If the order is for `member`, have its result sent later. Returns at once."""
    if order.member == member:
        Thread(target=lambda: send(checked(payload, order)), name="update", daemon=True).start()


def checked(payload: Payload, order: CheckUpdate) -> UpdateChecked:
    """The result of the check, whatever becomes of its process."""
    command = (
        f"import sys; sys.path[:] = {sys.path!r}; "
        f"from everstep.elastic.linux.system_calls import end_with; end_with({os.getpid()}); "
        f"from {CHECK} import main; main()"
    )
    alone = {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    health = payload.config.health
    seconds = health.spawn_timeout_seconds + health.data_timeout_seconds
    try:
        ended = subprocess.run(
            [sys.executable, "-c", command],
            input=msgspec.json.encode((payload.model_dump_json(), order)),
            capture_output=True,
            env=os.environ | alone | snapshot.environment(),
            timeout=seconds,
        )
        if not ended.returncode:
            return msgspec.json.decode(ended.stdout.splitlines()[-1], type=UpdateChecked)
        said = ended.stderr.decode(errors="replace")[-2000:]
        problem = f"its check ended with code {ended.returncode}:\n{said}"
    except subprocess.TimeoutExpired:
        problem = (
            f"its data were not opened within {duration(seconds)}; look at the file system that "
            f"{order.member.device} reads them from"
        )
    except (OSError, msgspec.DecodeError) as error:
        problem = f"its check could not run on {order.member.device}: {error}"
    return UpdateChecked(order.request.id, problem=problem)
