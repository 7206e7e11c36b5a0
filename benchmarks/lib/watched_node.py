"""Monitors the hardware of a node with eight GPUs, and prints the overhead as JSON.

    python -m benchmarks.lib.watched_node FOLDER SECONDS SAMPLES

`benchmarks.health` runs this module in its own process, with a mock driver.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.lib.fake_nvml import (
    LINK_CRC,
    LINK_STATE,
    RECOVERY_ACTION,
    REMAP_FAILURE,
    VARIABLE,
    XID_EVENT,
    FakeDriver,
)
from everstep.elastic.agent.events import Event, HardwareSeen
from everstep.elastic.agent.hardware import NodeHardware
from everstep.elastic.agent.processes import NodeSpec
from everstep.elastic.agent.spawn import ForkServer
from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.store.job_clock import HostClocks, JobClock
from everstep.health.classify import classify
from everstep.health.events import DeviceId, FailureEvent
from everstep.health.hardware import HardwareHealth
from everstep.health.probes.process import read_exit

DEVICES = tuple(DeviceId(0, index) for index in range(8))
LINKS = 18
CALL_MICROSECONDS = 500
"""Approximate duration of nvmlDeviceGetFieldValues on a real GPU."""
SETTLING_SECONDS = 12.0
"""Warm-up time, in which each GPU is polled twice."""
MEBIBYTE = 1 << 20


class Watched:
    """A monitored node, and the failures that are detected on it."""

    def __init__(self, folder: Path, probe_seconds: float) -> None:
        self.rules = load_rules()
        self.health = HardwareHealth(0, 1, DEVICES, self.rules)
        self.found: asyncio.Queue[FailureEvent] = asyncio.Queue()
        spec = NodeSpec(
            job="benchmark",
            node=0,
            host="localhost",
            devices=DEVICES,
            health=HealthConfig(probe_seconds=probe_seconds),
            faults=(),
            logs=folder,
            worker_main=_no_worker,
            payload="",
            clock=JobClock(HostClocks("benchmark"), 0.0),
            started_at=0.0,
            rules=self.rules,
        )
        self.hardware = NodeHardware(spec, self._judge, folder)
        for number, device in enumerate(DEVICES):
            self.hardware.identify(device, f"GPU-{number}")
        self.watching = asyncio.create_task(self.hardware.watch())

    def _judge(self, event: Event) -> None:
        if isinstance(event, HardwareSeen):
            for outcome in self.health.observe(event.signals, event.at):
                if isinstance(outcome, FailureEvent):
                    self.found.put_nowait(outcome)

    async def latency(self, inject: Callable[[], object]) -> float:
        """Call `inject`, and return the seconds until the failure is detected."""
        # Forget the earlier failures.
        self.health = HardwareHealth(0, 1, DEVICES, self.rules)
        while not self.found.empty():
            self.found.get_nowait()
        began = time.monotonic()
        inject()
        await self.found.get()
        return time.monotonic() - began

    async def close(self) -> None:
        """Stop monitoring."""
        self.watching.cancel()
        await asyncio.gather(self.watching, return_exceptions=True)
        self.hardware.close()


def main() -> None:
    """Measure, and print."""
    folder, seconds, samples = Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3])
    print(json.dumps(asyncio.run(_measured(folder, seconds, samples))))


async def _measured(folder: Path, seconds: float, samples: int) -> dict[str, Any]:
    chance = random.Random(0)
    driver = FakeDriver(Path(os.environ[VARIABLE]), _healthy())
    log = _make_host(folder)
    before = _memory()
    node = Watched(folder, HealthConfig().probe_seconds)
    await asyncio.sleep(SETTLING_SECONDS)
    used = time.process_time()
    await asyncio.sleep(seconds)
    result: dict[str, Any] = {
        "share": (time.process_time() - used) / seconds,
        "memory": _memory() - before,
        "threads": threading.active_count() - 1,
    }

    async def repeated(inject: Callable[[int], object]) -> list[float]:
        times = []
        for number in range(samples):
            await asyncio.sleep(chance.random())
            times.append(await node.latency(partial(inject, number)))
        return times

    def report(number: int) -> None:
        driver.write({f"event.{number}": f"{number % len(DEVICES)} {XID_EVENT} 79"})

    def write(number: int) -> None:
        place = number % len(DEVICES) + 1
        os.write(log, f"4,{number},0,-;NVRM: Xid (PCI:0000:{place:02x}:00): 46, pid=1\n".encode())

    result["event"] = await repeated(report)
    result["log"] = await repeated(write)
    await node.close()

    # Poll at a shorter interval, so that twenty samples do not take minutes.
    node = Watched(folder, 1.0)
    await asyncio.sleep(2.5)

    def fail(number: int) -> None:
        before, board = (number - 1) % len(DEVICES), number % len(DEVICES)
        driver.write(
            {f"field.{before}.{REMAP_FAILURE}.0": 0, f"field.{board}.{REMAP_FAILURE}.0": 1}
        )

    result["polls"] = await repeated(fail)
    await node.close()
    with closing(ForkServer((), folder / "fork_server.log")) as server:
        result["exit"] = [await _exit_latency(server, folder, number) for number in range(samples)]
    return result


async def _exit_latency(server: ForkServer, folder: Path, number: int) -> float:
    """Return the seconds from killing a worker process until the failure is classified."""
    loop, log = asyncio.get_running_loop(), folder / "worker.log"
    child = server.start(_no_worker, log)
    ended = loop.create_future()
    loop.add_reader(child.sentinel, ended.set_result, None)
    began = time.monotonic()
    os.kill(child.pid, signal.SIGKILL)
    await ended
    loop.remove_reader(child.sentinel)
    exited = read_exit(DEVICES[0], number, child.join(), log)
    classify(exited, device_healthy=True, now=time.monotonic())
    return time.monotonic() - began


def _no_worker(*_: object) -> None:
    """Wait to be killed, in place of a worker process."""
    signal.pause()


def _healthy() -> dict[str, object]:
    """Return the driver's answers for healthy GPUs."""
    values: dict[str, object] = {"count": len(DEVICES), "microseconds": CALL_MICROSECONDS}
    for board in range(len(DEVICES)):
        values |= {f"field.{board}.{field}.0": 0 for field in (RECOVERY_ACTION, REMAP_FAILURE)}
        for link in range(LINKS):
            values |= {
                f"field.{board}.{LINK_STATE}.{link}": 1,
                f"field.{board}.{LINK_CRC}.{link}": 0,
            }
        values |= {f"value.{board}.margin": 30, f"value.{board}.fabric_health": 1}
    return values


def _make_host(folder: Path) -> int:
    """Create the files of a host with one network card per GPU, and return its kernel log's fd."""
    for name in "dev", "sys/bus/pci/devices", "sys/class/infiniband":
        (folder / name).mkdir(parents=True)
    (folder / "proc").symlink_to("/proc")
    for number in range(1, len(DEVICES) + 1):
        switch = folder / f"sys/devices/pci0000:00/0000:00:{number:02x}.0/0000:f{number}:00.0"
        for address in f"0000:{number:02x}:00.0", f"0000:e{number}:00.0":
            (switch / address).mkdir(parents=True)
            (folder / "sys/bus/pci/devices" / address).symlink_to(switch / address)
        port = folder / f"sys/class/infiniband/mlx5_{number}/ports/1"
        (port / "counters").mkdir(parents=True)
        (port / "hw_counters").mkdir()
        (port / "state").write_text("4: ACTIVE\n")
        for counter in "link_downed", "symbol_error", "port_rcv_errors":
            (port / "counters" / counter).write_text("0\n")
        (port.parent.parent / "device").symlink_to(switch / f"0000:e{number}:00.0")
    os.mkfifo(folder / "dev/kmsg")
    # Open the FIFO for reading and writing, so that its reader never sees an end of file.
    return os.open(folder / "dev/kmsg", os.O_RDWR)


def _memory() -> float:
    """Return this process's resident memory in MiB."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize() / MEBIBYTE


if __name__ == "__main__":
    main()
