"""XIDs and other lines of the kernel log."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from everstep.health.events import DeviceId
from everstep.health.hardware_probe import ProbeAbsent
from everstep.health.kernel_lines import KernelLines, pci_address
from everstep.health.probes import kernel_log
from everstep.health.probes.device_names import Accelerator, DeviceNames, driver_accelerators
from everstep.health.probes.kernel_log import KernelLog
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message

FIRST, SECOND = DeviceId(0, 0), DeviceId(0, 1)
XID = "NVRM: Xid (PCI:0000:02:00): 79, pid=1, GPU has fallen off the bus."


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A host whose driver lists two devices."""
    for place in (1, 2):
        gpu = tmp_path / f"proc/driver/nvidia/gpus/0000:0{place}:00.0"
        gpu.mkdir(parents=True)
        (gpu / "information").write_text(f"Model: H100\nGPU UUID: \t GPU-{place}\n")
    (tmp_path / "dev").mkdir()
    return tmp_path


@pytest.fixture
def pipe(root: Path) -> Iterator[int]:
    """The end that the kernel writes to, as a log does not end."""
    os.mkfifo(root / "dev/kmsg")
    reads = os.open(root / "dev/kmsg", os.O_RDONLY | os.O_NONBLOCK)
    writes = os.open(root / "dev/kmsg", os.O_WRONLY)
    yield writes
    os.close(writes)
    os.close(reads)


def assigned() -> DeviceNames:
    """The names as they are once the workers have said which accelerators they have."""
    names = DeviceNames((FIRST, SECOND))
    names.assign(FIRST, "GPU-1")
    names.assign(SECOND, "GPU-2")
    return names


def new_log(root: Path) -> KernelLog:
    return KernelLog(assigned(), root)


@pytest.fixture
def log_is_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    """As for a user without CAP_SYSLOG."""
    opened = os.open

    def refuse(path: Any, *args: Any, **kwargs: Any) -> int:
        if str(path).endswith("kmsg"):
            raise PermissionError(path)
        return opened(path, *args, **kwargs)

    monkeypatch.setattr(os, "open", refuse)


def said(signals: Iterator[HardwareSignal]) -> list[tuple[object, DeviceId | None, bool]]:
    return [(each.code, each.device, each.is_old) for each in signals if isinstance(each, Message)]


def test_records_are_read_as_they_come(root: Path, pipe: int) -> None:
    log = new_log(root)
    os.write(pipe, f"4,1,100,-;{XID}\n SUBSYSTEM=pci\n".encode())
    assert said(log.read(0.0)) == [(79, SECOND, True)]
    assert log.fileno() is not None
    os.write(pipe, f"4,2,101,-;{XID[:30]}".encode())
    assert said(log.read(1.0)) == [], "the line has no end yet"
    os.write(pipe, f"{XID[30:]}\n".encode())
    assert said(log.read(2.0)) == [(79, SECOND, False)]
    log.close()


def test_the_past_counts_once_it_is_known_who_uses_a_device(root: Path, pipe: int) -> None:
    names = DeviceNames((FIRST, SECOND))
    log = KernelLog(names, root)
    os.write(pipe, f"4,1,100,-;{XID}\n".encode())
    assert said(log.read(0.0)) == []
    names.assign(SECOND, "GPU-2")
    assert said(log.read(1.0)) == [(79, SECOND, True)]
    assert said(log.read(2.0)) == []
    log.close()


def test_a_long_past_is_read_to_its_end(
    root: Path, pipe: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernel_log, "MAX_BYTES", 10)
    log = new_log(root)
    record = f"4,1,100,-;{XID}\n".encode()
    os.write(pipe, record)
    assert said(log.read(0.0)) == [(79, SECOND, True)]
    # It did not see an end yet.
    os.write(pipe, record)
    assert said(log.read(1.0)) == [(79, SECOND, True)]
    assert said(log.read(2.0)) == []
    os.write(pipe, record)
    assert said(log.read(3.0)) == [(79, SECOND, False)]
    log.close()


def test_rubbish_is_passed_over(root: Path, pipe: int) -> None:
    log = new_log(root)
    os.write(pipe, bytes(range(256)) * 8 + b"\n" + XID.encode() + b"\n")
    assert said(log.read(0.0)) == [(79, SECOND, True)]
    log.close()


def test_a_host_without_a_log_has_no_such_probe(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernel_log, "JOURNAL", ("no such command",))
    with pytest.raises(ProbeAbsent, match="dev/kmsg: No such file"):
        list(new_log(root).read(0.0))


def journal(folder: Path, follows: str) -> tuple[str]:
    """A command in the place of journalctl, that runs `follows` if it is to go on."""
    script = folder / "journalctl"
    script.write_text(f'#!/bin/sh\ncase "$*" in *--boot*) echo "{XID}";; *) {follows};; esac\n')
    script.chmod(0o755)
    return (str(script),)


@pytest.mark.usefixtures("log_is_secret")
def test_journald_takes_the_place_of_a_log_that_may_not_be_read(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernel_log, "JOURNAL", journal(root, "exec tail -f /dev/null"))
    log = new_log(root)
    assert said(log.read(0.0)) == [(79, SECOND, True)]
    log.close()


@pytest.mark.usefixtures("log_is_secret")
def test_a_journal_that_ends_is_a_failure(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernel_log, "JOURNAL", journal(root, "exit 1"))
    log = new_log(root)
    with pytest.raises(OSError, match="journalctl exited"):
        while True:
            list(log.read(0.0))
    assert log.fileno() is None


@pytest.mark.usefixtures("log_is_secret")
def test_a_log_that_nobody_may_read_is_absent(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernel_log, "JOURNAL", ("no such command",))
    with pytest.raises(ProbeAbsent, match="Give the agent this file and CAP_SYSLOG"):
        list(new_log(root).read(0.0))


LINES = {
    "NVRM: Xid (PCI:0000:01:00): 13, Graphics Exception": (Section.XID, 13, FIRST),
    "NVRM: Xid (0000:01:00): 31, Ch 00000010": (Section.XID, 31, FIRST),
    "NVRM: Xid (PCI:0000:01:00): 154, GPU recovery action changed from 0x0 (None) to 0x1 "
    "(GPU Reset Required)": (Section.RECOVERY_ACTION, 1, FIRST),
    "nvidia-nvswitch3: SXid (PCI:0000:05:00.0): 20034, Fatal, Link 30 LTSSM Fault": (
        Section.SXID,
        "fatal",
        None,
    ),
    "NVRM: GPU at PCI:0000:02:00: GPU has fallen off the bus.": (
        Section.CONDITION,
        "fell_off_bus",
        SECOND,
    ),
    "Buffer I/O error on dev sda1, logical block 1": (Section.CONDITION, "io_error", None),
    "EXT4-fs (sda1): Remounting filesystem read-only": (Section.CONDITION, "read_only", None),
    "NVRM: Xid (PCI:0000:77:00): 79, a device of another job": None,
    "NVRM: Xid (PCI:0000:01:00): ": None,
    "usb 1-1: new high-speed USB device": None,
}


@pytest.mark.parametrize("line", LINES)
def test_a_line_is_what_it_says(line: str) -> None:
    names = assigned()
    names.learn([Accelerator("0000:01:00", "GPU-1"), Accelerator("0000:02:00", "GPU-2")])
    found = [(each.section, each.code, each.device) for each in KernelLines(names.at).read(line)]
    assert found == ([LINES[line]] if LINES[line] is not None else [])


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("00000000:9B:00.0", "0000:9b:00"),
        ("0000:9b:00", "0000:9b:00"),
        ("9b:00.0", "0000:9b:00"),
        ("", None),
        ("rubbish", None),
    ],
)
def test_addresses_have_one_form(text: str, address: str | None) -> None:
    assert pci_address(text) == address


def test_a_device_keeps_its_name_when_others_go(root: Path) -> None:
    names = assigned()
    both = driver_accelerators(root)
    names.learn(both)
    # The driver now lists what was the second device at the first place.
    names.learn(both[1:])
    assert names.at("0000:02:00") == SECOND
    assert names.known == {FIRST: "0000:01:00", SECOND: "0000:02:00"}


def test_a_process_says_which_device_it_uses(root: Path) -> None:
    names = DeviceNames((FIRST, SECOND))
    names.learn(driver_accelerators(root))
    assert names.known == {}, "this job may use none of them"
    names.assign(FIRST, "GPU-2")
    assert names.known == {FIRST: "0000:02:00"}
    # The next one on that device got another one, which was free.
    names.assign(SECOND, "GPU-2")
    assert names.known == {SECOND: "0000:02:00"}
    names.assign(SECOND, "")
    assert names.known == {}


@pytest.mark.parametrize("instance", ["GPU-I:05", "GPU-I:01 GPU-CI:02"])
def test_an_xid_under_mig_is_that_of_the_device(instance: str) -> None:
    device = DeviceId(0, 0)
    line = f"NVRM: Xid (PCI:0000:01:00 {instance}): 94, pid=7194, Contained: CE User Channel (0x9)"
    (message,) = KernelLines({"0000:01:00": device}.get).read(line)
    assert (message.code, message.device) == (94, device)
