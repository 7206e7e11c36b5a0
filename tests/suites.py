"""Runs make targets, keeps going after a failure, and lists each one's result and duration.

A target that runs beside others writes to build/TARGET.log, which is printed when it ends. This
file needs only the standard library, because CI also installs the environments with it.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

LOGS = Path("build")


@dataclass(frozen=True)
class Result:
    target: str
    passed: bool
    seconds: float

    def __str__(self):
        return f"{'ok' if self.passed else 'FAILED':6} {self.seconds:5.0f} s  make {self.target}"


def run(target, *, to_log):
    command = ["make", "--no-print-directory", target]
    start, output = time.monotonic(), ""
    if to_log:
        log = LOGS / f"{target}.log"
        print(f"==== make {target} > {log}\n", end="", flush=True)
        with log.open("w") as file:
            code = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        output = f"\n==== {log}\n{log.read_text(errors='replace')}"
    else:
        code = subprocess.call(command)
    result = Result(target, code == 0, time.monotonic() - start)
    print(f"{output}==== {result}\n", end="", flush=True)
    return result


def forward_sigterm():
    """Pass SIGTERM on to every process below this one, as make would not reach past a shell."""
    children = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parent = int(stat.read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(stat.parent.name))
    below = children.get(os.getpid(), [])
    while below:
        pid = below.pop(0)
        below += children.get(pid, [])
        with suppress(OSError):
            os.kill(pid, signal.SIGTERM)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="+", help="They start in this order.")
    parser.add_argument("--jobs", type=int, default=1, help="How many of them run at a time.")
    parser.add_argument(
        "--background", action="append", default=[], help="One more target, which starts at once."
    )
    options = parser.parse_args()
    LOGS.mkdir(exist_ok=True)
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with ThreadPoolExecutor() as background, ThreadPoolExecutor(options.jobs) as queue:
        try:
            runs = [background.submit(run, each, to_log=True) for each in options.background]
            runs += [queue.submit(run, each, to_log=options.jobs > 1) for each in options.targets]
            results = [each.result() for each in runs]
        except KeyboardInterrupt:
            # Ctrl-C has reached the running targets too.
            queue.shutdown(cancel_futures=True)
            return 130
        except SystemExit:
            queue.shutdown(wait=False, cancel_futures=True)
            forward_sigterm()
            raise
    print("", *results, sep="\n")
    return 0 if all(each.passed for each in results) else 1


if __name__ == "__main__":
    sys.exit(main())
