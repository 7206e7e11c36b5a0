"""A host with two GPUs that breaks as real ones do, for the agent's real probes and its ranks.

docs/tested.md has the sources for each kind of failure. GPU 1 is always the one that fails.
"""

import ctypes
import os
import shutil
import signal
import threading
from itertools import count

from benchmarks.lib import fake_nvml
from benchmarks.lib.fake_nvml import ACTION_EVENT, RECOVERY_ACTION, XID_EVENT
from everstep.trainer.emulator import hardware

RESET, REBOOT, DRAIN_AND_RESET = 1, 2, 4
GPU_IS_LOST = 15


def run_on(root, library):
    """A patch: this agent probes the host under `root`, and its ranks use that host's GPUs."""
    import torch

    from everstep.elastic.agent.hardware import NodeHardware
    from everstep.trainer.megatron_loop.rank.steps import StepCoordinator

    os.environ[hardware.FOLDER] = str(root.parent / "hardware")
    os.environ[hardware.HOST] = root.name
    use_fake_driver(library, root / "nvml")
    NodeHardware.__init__.__defaults__ = (root,)
    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        begin(steps, number)
        if torch.cuda.current_device() != 1:
            return
        if (root / "hang").exists():
            threading.Event().wait()
        if (root / "bad page").exists():
            (root / "bad page").unlink()
            signal.raise_signal(signal.SIGBUS)
        if (root / "bad row").exists():
            (root / "bad row").unlink()
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")

    StepCoordinator.step_begins = beginning


class Host:
    """A host that has just booted, and is healthy whatever happened to it before."""

    def __init__(self, root):
        self.root = root
        shutil.rmtree(root, ignore_errors=True)
        (root / "dev").mkdir(parents=True)
        (root / "dev/kmsg").touch()
        self._gpus = hardware.Hardware(root.parent / "hardware", root.name)
        self._gpus.repair()
        self._nvml = fake_nvml.FakeDriver(root / "nvml", {"count": 2, "emulated": 1})
        self._events = count()
        self._nic = root / "sys/class/infiniband/mlx5_1"
        switch = root / "sys/devices/pci0000:00/0000:00:01.0"
        for link, address in (
            (root / "sys/bus/pci/devices/0000:02:00.0", "0000:02:00.0"),
            (self._nic / "device", "0000:03:00.0"),
        ):
            (switch / address).mkdir(parents=True)
            link.parent.mkdir(parents=True)
            link.symlink_to(switch / address)
        (self._nic / "ports/1").mkdir(parents=True)
        (self._nic / "ports/1/state").write_text("4: ACTIVE\n")
        (self._nic / "ports/1/rate").write_text("400 Gb/sec (4X NDR)\n")

    def gpu_falls_off_the_bus(self):
        self._gpus.kill_gpu(0)
        self._gpus.kill_gpu(1)
        self._xids(79)
        self._nvml.write({"error.board.1": GPU_IS_LOST})
        self._ask_for(REBOOT, gpu=0)

    def gpu_dies_unreported(self):
        self._gpus.kill_gpu(1)

    def hbm_row_is_remapped(self):
        (self.root / "bad row").touch()
        self._xids(48, 171, 63, 94)
        self._ask_for(DRAIN_AND_RESET)

    def hbm_row_cannot_be_remapped(self):
        self._gpus.kill_gpu(1)
        self._xids(48, 171, 64)
        self._nvml.write({f"field.1.{fake_nvml.REMAP_FAILURE}.0": 1})

    def sram_fails(self):
        self._gpus.kill_gpu(1)
        self._xids(48, 172, 95)
        self._ask_for(RESET)

    def gsp_hangs(self):
        (self.root / "hang").touch()
        self._nvml.write({"hangs": 1})
        self._xids(119)

    def nic_dies(self):
        self._gpus.break_link([1])
        (self._nic / "ports/1/state").write_text("1: DOWN\n")

    def port_loses_lanes(self):
        (self._nic / "ports/1/rate").write_text("100 Gb/sec (1X NDR)\n")

    def gpu_overheats(self):
        self._nvml.write({"value.1.margin": 0})

    def ssd_fails(self):
        self._log("I/O error, dev nvme0n1, sector 2048 op 0x1:(WRITE)")
        self._log("EXT4-fs (nvme0n1p1): Remounting filesystem read-only")

    def pcie_board_fails(self):
        shutil.rmtree(self._nic)
        self.gpu_falls_off_the_bus()

    def memory_page_fails(self):
        (self.root / "bad page").touch()

    def _xids(self, *codes):
        self._log(*(f"NVRM: Xid (PCI:0000:02:00): {code}, pid=7, name=python" for code in codes))
        self._nvml.write({f"event.{next(self._events)}": f"1 {XID_EVENT} {it}" for it in codes})

    def _ask_for(self, action, gpu=1):
        self._nvml.write({f"field.{gpu}.{RECOVERY_ACTION}.0": action})
        self._nvml.write({f"event.{next(self._events)}": f"{gpu} {ACTION_EVENT} 0"})

    def _log(self, *lines):
        with (self.root / "dev/kmsg").open("a") as log:
            log.writelines(f"4,1,0,-;{line}\n" for line in lines)


def use_fake_driver(library, answers):
    """A patch: NVML is the mock."""
    import pynvml

    os.environ[fake_nvml.VARIABLE] = str(answers)
    pynvml.nvmlLib = ctypes.CDLL(library)
