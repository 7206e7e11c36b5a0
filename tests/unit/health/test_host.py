"""A host's health signals, read from a directory tree that imitates the kernel's."""

from __future__ import annotations

from pathlib import Path

from everstep.health.events import DeviceId
from everstep.health.probes.device_names import Accelerator, DeviceNames
from everstep.health.probes.host import Host
from everstep.health.rules import Section
from everstep.health.signals import Message, Reading

DEVICES = (DeviceId(0, 0), DeviceId(0, 1))


def host(root: Path, names: DeviceNames | None = None, ahead: float = 0.0) -> Host:
    names = names or DeviceNames(DEVICES)
    return Host(names, root, 5.0, (root, root / "not there"), lambda: ahead)


def test_pressure_and_kills_are_read(tmp_path: Path) -> None:
    (tmp_path / "proc/pressure").mkdir(parents=True)
    (tmp_path / "proc/pressure/memory").write_text("some avg10=12.50 avg60=1.00\nfull avg10=0\n")
    (tmp_path / "proc/vmstat").write_text("pgfault 10\noom_kill 3\n")
    step_metrics = {
        each.name: each.value for each in host(tmp_path).read(0.0) if hasattr(each, "value")
    }
    assert (step_metrics["memory_pressure"], step_metrics["oom_kills"]) == (12.5, 3)


def test_a_system_without_these_files_says_the_rest(tmp_path: Path) -> None:
    clock, disk = host(tmp_path, ahead=-2.5).read(0.0)
    assert clock == Reading("clock_offset", None, 2.5)
    assert isinstance(disk, Reading)
    assert (disk.name, disk.part) == ("disk_full", str(tmp_path))
    assert 0 < disk.value <= 100


def test_devices_that_are_missing_are_reported(tmp_path: Path) -> None:
    names = DeviceNames(DEVICES)
    probe = host(tmp_path, names)
    names.learn([Accelerator("0000:01:00", "GPU-0")])
    assert not [each for each in probe.read(0.0) if isinstance(each, Message)], "all use CPUs"
    names.assign(DEVICES[0], "GPU-0")
    (said,) = [each for each in probe.read(1.0) if isinstance(each, Message)]
    assert (said.section, said.code, said.text) == (
        Section.CONDITION,
        "too_few_devices",
        "1 of 2 devices",
    )
