"""Checks all devices of this host, and prints each finding as a line of JSON.

    python -m everstep.trainer.burn_in.command quick|long

`everstep health check` runs this module in a subprocess, because a broken GPU may crash or hang the
process.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from dataclasses import asdict

import torch

from everstep.trainer.burn_in.checks import LONG, QUICK, check_device, check_exchange
from everstep.trainer.burn_in.findings import Finding, Outcome

DTYPES = (torch.float32, torch.bfloat16)
EXCHANGED = 64 << 20


def main() -> None:
    """Run the checks at the level given on the command line, and print the findings."""
    level = LONG if sys.argv[1] == "long" else QUICK
    print(json.dumps({"started": True}), flush=True)
    torch.set_num_threads(1)
    count = torch.cuda.device_count()
    devices = [torch.device("cuda", index) for index in range(count)] or [torch.device("cpu")]
    for device in devices:
        _print(check_device(device, DTYPES, level), str(device))
    _print(check_exchange(devices, EXCHANGED), "node")


def _print(findings: Iterator[Finding], device: str) -> None:
    try:
        for finding in findings:
            print(json.dumps(asdict(finding)), flush=True)
    except RuntimeError as error:
        # torch reports driver and device errors as RuntimeError.
        failure = Finding("all", device, Outcome.WRONG, str(error).splitlines()[0])
        print(json.dumps(asdict(failure)), flush=True)


if __name__ == "__main__":
    main()
