"""Emulated hardware that is broken from outside, for all processes, until it is repaired."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

FOLDER = "EMULATED_HARDWARE"
"""The variable that names a directory, which has a file for each broken part."""
HOST = "EMULATED_HOST"
"""The variable that tells hosts with the same GPU numbers apart. The default is Slurm's name."""


@dataclass(frozen=True)
class Hardware:
    """The GPUs of one `host`. Their numbers are the host's, whatever CUDA_VISIBLE_DEVICES says."""

    folder: Path
    host: str = ""

    def kill_gpu(self, gpu: int) -> None:
        """Make the GPU refuse new contexts, synchronization and collectives."""
        self._write(gpu, "dead", "")

    def break_link(self, gpus: Collection[int], symptom: Literal["hang", "error"] = "hang") -> None:
        """Cut NCCL's traffic between these GPUs and all others. They still reach each other."""
        for gpu in gpus:
            self._write(gpu, "link", f"{symptom} {self.host} {sorted(gpus)}")

    def enable_nvls(self, kernel_log: Path = Path(os.devnull)) -> None:
        """Make a rank that leaves a collective within this host ruin its peers' contexts."""
        self.folder.mkdir(exist_ok=True)
        (self.folder / f"{self.host}.nvls").write_text(str(kernel_log))

    def repair(self, gpu: int | None = None) -> None:
        """Repair a GPU and its link, or all of the host. A collective that hangs stays so."""
        for path in self.folder.glob(f"{self.host}@{'*' if gpu is None else gpu}.*"):
            path.unlink()

    def _write(self, gpu: int, part: str, text: str) -> None:
        self.folder.mkdir(exist_ok=True)
        partial = self.folder / f"{os.getpid()}.partial"
        partial.write_text(text)
        partial.rename(self.folder / f"{self.host}@{gpu}.{part}")


def gpu_name(device: int) -> str:
    """Return the name under which all processes know the GPU that this one calls `device`."""
    host = os.environ.get(HOST) or os.environ.get("SLURMD_NODENAME", "")
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").replace(",", " ").split()
    return f"{host}@{visible[device] if device < len(visible) else device}"


def is_dead(device: int) -> bool:
    return _read(f"{gpu_name(device)}.dead") is not None


def check_alive(device: int) -> None:
    """Raise CUDA's error if the GPU is dead."""
    if is_dead(device):
        raise RuntimeError("CUDA error: unspecified launch failure")


def link_symptom(gpu: str, peers: Collection[str]) -> str | None:
    """Return how the traffic between a GPU and its peers fails, if it does."""
    sides = {_read(f"{each}.link") for each in (gpu, *peers)}
    return min(filter(None, sides)).split()[0] if len(sides) > 1 else None


def fault_in_nvls(gpu: str, peers: Collection[str]) -> bool:
    """Log what the driver does when a GPU loses a peer in NVLS, or return False without NVLS."""
    host, _, index = gpu.partition("@")
    kernel_log = _read(f"{host}.nvls")
    if kernel_log is None or not all(peer.startswith(f"{host}@") for peer in peers):
        return False
    xid = f"NVRM: Xid (PCI:0000:{int(index) + 1:02x}:00)"
    lines = (
        "nvidia-nvswitch0: SXid (PCI:0000:f0:00.0): 12028, Non-fatal, egress non-posted PRIV error",
        f"{xid}: 137, TLC RX interrupt: PRIV Error",
        f"{xid}: 94, pid={os.getpid()}, name=python, Contained: SM (0x1). RST: No, D-RST: No",
    )
    with Path(kernel_log).open("a") as log:
        log.writelines(f"4,1,0,-;{line}\n" for line in lines)
    return True


def write_natively(path: Path, text: str, flags: int = 0) -> None:
    """Write to a file as a driver would, since a warm-up discards what Python writes."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mkdir(bytes(path.parent), 0o777)
    descriptor = libc.open(bytes(path), os.O_WRONLY | os.O_CREAT | flags, 0o666)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
    os.write(descriptor, text.encode())
    os.close(descriptor)


def _read(name: str) -> str | None:
    try:
        return Path(os.environ[FOLDER], name).read_text()
    except (KeyError, FileNotFoundError):
        return None
