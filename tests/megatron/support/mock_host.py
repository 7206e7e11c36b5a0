"""A host with two GPUs that breaks as real ones do, for the agent's real probes and its ranks.

GPU 1 is always the one that fails.

These are the hardware causes in Table 5 of Llama 3 (arXiv 2407.21783), with their counts and
symptoms. Sources are on GitHub, where the driver is NVIDIA/open-gpu-kernel-modules.

- Faulty GPU, 148: XID 79 until a reboot, and all GPUs of the node stop (the driver's
  `osHandleGpuLost`). A GPU may also fail without an XID (NVIDIA/NVSentinel#1748).
- HBM3, 72: XID 48 and 171, and an ECC error in the rank (vllm-project/vllm#5222). XID 63 and 94
  follow if a reset will remap the row, and otherwise 64 (the driver's RAS events).
- SRAM, 19: XID 48 and 172, and 95 if uncontained, until a reset (the same events).
- System processor, 17: XID 119, and the GPU and NVML hang (NVIDIA/dcgm-exporter#84).
- NIC, 7: the port stays down (NVIDIA/nccl#2157).
- Thermal interface and sensor, 6: the GPU slows down (mlfoundations/open_clip#703).
- SSD, 3: I/O errors, and a read-only file system (oxidecomputer/crucible#1844). This host has the
  kernel's lines, but no file access fails.
- IO expansion board, 2: a GPU and its NIC are assumed to leave the PCIe bus.
- System memory, 2: the reader of the bad page gets SIGBUS (Linux's mm/memory-failure.c).

The tests of broken links, of killed and silent nodes, and of reruns cover the others:

- Switch or cable, 35: NCCL times out with error 12, or hangs now and then (NVIDIA/nccl#902, #905).
- Maintenance, 32: a host is taken away, with SIGTERM or without notice.
- Silent data corruption, 6: results are wrong, once or until the GPU is replaced.
- Power supply, 3, and chassis, 2: the host is assumed to fall silent.
- CPU, 2: a machine check halts the host (Linux's `mce_panic`).
"""

import ctypes
import os
import shutil
import signal
import threading
from itertools import count

from benchmarks.lib import fake_nvml
from benchmarks.lib.fake_nvml import ACTION_EVENT, RECOVERY_ACTION, XID_EVENT
from everstep.trainer.tools.emulator import hardware

RESET, REBOOT, DRAIN_AND_RESET = 1, 2, 4
GPU_IS_LOST = 15


def run_on(root, library):
    """A patch: this agent probes the host under `root`, and its ranks use that host's GPUs."""
    import torch

    from everstep.elastic.agent.hardware import NodeHardware
    from everstep.trainer.rank.steps import StepCoordinator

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
    # The probes run in new interpreters.
    folders = str(library.parent), os.environ.get("LD_LIBRARY_PATH")
    os.environ["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, folders))
    pynvml.nvmlLib = ctypes.CDLL(library)
