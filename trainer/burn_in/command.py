"""Checks the idle devices of this host, and prints each finding as a line of JSON.

    python -m everstep.trainer.burn_in.command quick|long

`everstep health check` runs this module in a subprocess, because a broken GPU may crash or hang the
process.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator
from dataclasses import asdict

import torch

from everstep.trainer.burn_in.admission import visible_gpus
from everstep.trainer.burn_in.checks import LONG, QUICK, Thoroughness, check_device, check_exchange
from everstep.trainer.burn_in.findings import IDLE, BurnInOutcome, Finding
from everstep.trainer.burn_in.in_use import why_in_use

DTYPES = (torch.float32, torch.bfloat16)
EXCHANGED = 64 << 20


def main() -> None:
    """Run the checks at the level given on the command line, and print the findings."""
    level = LONG if sys.argv[1] == "long" else QUICK
    uses = [why_in_use(uuid) for uuid in visible_gpus()]
    print(json.dumps({"started": True}), flush=True)
    torch.set_num_threads(1)
    devices = [] if uses else [torch.device("cpu")]
    for index, use in enumerate(uses):
        device = torch.device("cuda", index)
        if use:
            _print([Finding(IDLE, str(device), BurnInOutcome.NOT_TESTED, use)], str(device))
        else:
            devices.append(device)
    for device in devices:
        _print(_check(device, level), str(device))
    _print(check_exchange(devices, EXCHANGED), "node")


def _check(device: torch.device, level: Thoroughness) -> Iterator[Finding]:
    if device.type == "cuda":
        # Libraries open a context on the current GPU, and the first may be in use.
        torch.cuda.set_device(device)
    yield from check_device(device, DTYPES, level)


def _print(findings: Iterable[Finding], device: str) -> None:
    try:
        for finding in findings:
            print(json.dumps(asdict(finding)), flush=True)
    except RuntimeError as error:
        # torch reports driver and device errors as RuntimeError.
        failure = Finding("all", device, BurnInOutcome.WRONG, str(error).splitlines()[0])
        print(json.dumps(asdict(failure)), flush=True)


if __name__ == "__main__":
    main()
