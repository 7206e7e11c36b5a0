"""Runs ``everstep megatron`` with the imports done."""

import json

from tests.support.forked import run_everstep
from tests.support.launcher import Run


def run_script(folder, *line, faults=(), patches=()):
    """`line`: options, script and arguments, of which each text may have several."""
    folder.mkdir(exist_ok=True)
    words = [word for part in line for word in str(part).split()]
    if faults:
        (folder / "faults.yaml").write_text(json.dumps(faults))
        words = ["--faults", str(folder / "faults.yaml"), *words]
    (log := folder / "everstep.log").unlink(missing_ok=True)
    patient = ("--set", "health.quiesce_timeout_seconds=20")
    arguments = ["megatron", "--run-dir", str(folder / "run"), *patient, *words]
    code, left = run_everstep(arguments, log, patches)
    return Run(folder / "run", code, log.read_text(), left)


def kill(step, phase, replica, slot, **kwargs):
    target = {"replica": replica, "slot": slot}
    return {"at_step": step, "phase": phase, "kind": "sigkill", "target": target, **kwargs}
