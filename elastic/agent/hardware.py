"""The hardware probes of a node, whose readings become events for the agent's state machine."""

from __future__ import annotations

import asyncio
import errno
import math
import socket
from collections.abc import Callable
from pathlib import Path

from xxhash import xxh3_64_hexdigest

from everstep.elastic.agent import events
from everstep.elastic.agent.events import Event
from everstep.elastic.agent.memory_watch import MemoryWatch
from everstep.elastic.agent.probe_process import ProbeProcess
from everstep.elastic.agent.processes import NodeSpec
from everstep.elastic.faults.hardware import signs_of
from everstep.elastic.faults.schema import Fault
from everstep.elastic.run_files.own_errors import keep_running
from everstep.health.events import DeviceId
from everstep.health.hardware_probe import HardwareProbe
from everstep.health.monitor import Monitor, News
from everstep.health.probes.device_names import DeviceNames
from everstep.health.probes.host import Host
from everstep.health.probes.kernel_log import KernelLog
from everstep.health.probes.nic import NetworkCards
from everstep.health.probes.nvml import Nvml, NvmlEvents, NvmlReadings
from everstep.health.probes.scripted import Scripted
from everstep.health.probes.user_check import UserCheck
from everstep.health.signals import ProbeChange, ProbeState

ROOT = Path("/")
LOOK_SECONDS = 0.25
"""The interval at which the agent checks the monitor of the hardware probes."""


class NodeHardware:
    """The hardware probes of a node. `deliver` receives their events in the event loop.

    The probes last for one registration of the node's agent.
    """

    def __init__(
        self,
        spec: NodeSpec,
        deliver: Callable[[Event], None],
        root: Path = ROOT,
    ) -> None:
        self._spec = spec
        self._deliver = deliver
        self._loop = asyncio.get_running_loop()
        self._names = DeviceNames(spec.devices)
        self._faults = {fault.id: fault for fault in spec.faults if fault.is_of_hardware}
        self._scripted: tuple[Scripted, Monitor] | None = None
        self._root = root
        self._monitor: Monitor | None = None
        self._foreign: list[ProbeProcess] = []
        self._claim: socket.socket | None = None

    async def watch(self) -> None:
        """Run the probes until canceled, unless another process of this run watches the node."""
        logs = self._spec.logs
        await asyncio.gather(
            keep_running("Probing the hardware", self._watch, logs),
            keep_running("Watching the host's memory", self._watch_memory, logs),
        )

    async def _watch_memory(self) -> None:
        await MemoryWatch(self._root).run(self._deliver)

    async def _watch(self) -> None:
        if self._monitor is None:
            self._begin()
        elif not _is_running(self._monitor):
            self._monitor.start()
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if self._monitor is not None:
                self._monitor.check()
                if not _is_running(self._monitor):
                    raise RuntimeError("The thread that reads the probes has ended.")
            # Some signals are interpreted only once no other signal has followed them in time.
            self._deliver(events.HardwareSeen((), self._spec.clock.now()))

    def _begin(self) -> None:
        self._claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        place = xxh3_64_hexdigest(f"{self._spec.logs.absolute()} {self._spec.node}".encode())
        try:
            # An abstract socket name has no file, and is released when this process exits.
            self._claim.bind(f"\0everstep health {place}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            reason = "another process watches this node"
            self._hear(ProbeChange("monitor", ProbeState.ABSENT, reason))
            return
        timeout = self._spec.health.probe_timeout_seconds
        self._monitor = Monitor(self._probes(), timeout, self._hear)
        self._monitor.start()

    def inject(self, device: DeviceId, fault: int | None) -> None:
        """Make the probes report an injected fault of a device. None clears the fault."""
        if self._scripted is None:
            probe = Scripted()
            self._scripted = probe, Monitor([probe], math.inf, self._hear)
            self._scripted[1].start()
        if fault is None:
            self._scripted[0].forget(device)
        else:
            self._scripted[0].tell(signs_of(self._faults[fault], device))

    def add_fault(self, fault: Fault) -> None:
        """Remember a fault injected into the running job, for the hardware probes to simulate."""
        self._faults[fault.id] = fault

    def identify(self, device: DeviceId, accelerator: str) -> None:
        """Record the UUID of a device's GPU, as reported by its worker."""
        self._names.assign(device, accelerator)

    def close(self) -> None:
        """Stop the probe monitors without blocking."""
        # The monitor cannot close a probe that hangs.
        for probe in self._foreign:
            probe.close()
        if self._monitor is not None:
            self._monitor.close()
        if self._scripted is not None:
            self._scripted[1].close()
        if self._claim is not None:
            self._claim.close()

    def _probes(self) -> tuple[HardwareProbe, ...]:
        spec = self._spec
        names = self._names
        root = self._root
        health = spec.health
        seconds = health.probe_seconds
        probes: list[HardwareProbe] = []
        if health.probes:
            probes += [
                self._apart(NvmlEvents(Nvml(names))),
                self._apart(NvmlReadings(Nvml(names), seconds)),
                KernelLog(names, root),
                NetworkCards(names, root, seconds),
                Host(names, root, seconds, [spec.logs], spec.clock.wall_ahead),
            ]
        checks = (UserCheck(check, health.extra_check_seconds) for check in health.extra_checks)
        return *probes, *map(self._apart, checks)

    def _apart(self, probe: HardwareProbe) -> ProbeProcess:
        self._foreign.append(ProbeProcess(probe, self._names))
        return self._foreign[-1]

    def _hear(self, news: News) -> None:
        """Pass a reading or a probe's state change from the monitor's thread to the event loop."""
        at = self._spec.clock.now()
        event: Event
        if isinstance(news, ProbeChange):
            event = events.ProbeNews(news, at)
        else:
            event = events.HardwareSeen(news.signals, at)
        try:
            self._loop.call_soon_threadsafe(self._deliver, event)
        except RuntimeError:
            # The loop is closed: the agent has ended.
            return


def _is_running(monitor: Monitor) -> bool:
    try:
        return not monitor.join(0.0)
    except RuntimeError:
        # Its thread could not be started.
        return False
