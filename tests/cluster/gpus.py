"""The nodes' emulated GPUs, and their driver, which every container has in /driver."""

import compileall
import json
import shutil

from benchmarks.lib import fake_nvml
from everstep.trainer.tools.emulator import build, environment, hardware
from tests.e2e.kubernetes.drivers import Drivers
from tests.emulator import ROOT, tcp_nccl
from tests.emulator.environment import ENGINE, TRANSFORMER_ENGINE

MOUNT = "/driver"


class Gpus(Drivers):
    """Each of the `nodes` of the cluster in `folder` has `count` GPUs."""

    def __init__(self, folder, nodes, count, *, transformer_engine):
        self._folder = folder
        self._count = count
        self._driver = folder / "driver"
        self._install_emulator(transformer_engine)
        super().__init__(self._driver, nodes, count)
        self._variables = environment.variables(count) | {
            **tcp_nccl.variables(self._driver / "nccl"),
            tcp_nccl.ADDRESSES: f"{MOUNT}/nccl",
            build.CACHE: MOUNT,
            "LD_LIBRARY_PATH": MOUNT,
            "PYTHONPATH": f"{MOUNT}/tests/emulator/startup:{MOUNT}/engine",
            TRANSFORMER_ENGINE: "1" if transformer_engine else "",
        }
        for node in nodes:
            (folder / node).mkdir()
            self.set_healthy(node, count)

    @property
    def mount(self):
        """The driver's mount, in the notation of runc. The emulated NCCL writes there."""
        return {"destination": MOUNT, "source": str(self._driver), "options": ["rbind", "rw"]}

    def add_packages(self, folder, *patterns):
        """Let the containers import these packages of `folder`, which their image lacks."""
        for package in (it for pattern in patterns for it in folder.glob(pattern)):
            shutil.copytree(package, self._driver / "engine" / package.name)

    def set_healthy(self, node, healthy):
        """Have the node's device plugin offer only so many GPUs."""
        own = {fake_nvml.VARIABLE: f"{MOUNT}/{node}", hardware.HOST: node}
        gpus = {
            "health": ["Healthy"] * healthy + ["Unhealthy"] * (self._count - healthy),
            "variables": self._variables | own,
        }
        partial = self._folder / node / "gpus.partial"
        partial.write_text(json.dumps(gpus))
        partial.rename(partial.with_suffix(".json"))

    def _install_emulator(self, transformer_engine):
        for part in "tests/emulator", "src/everstep/trainer/tools/emulator":
            shutil.copytree(ROOT / part, self._driver / part)
        shutil.copy(ROOT / "tests/__init__.py", self._driver / "tests")
        shutil.copy(build.built_library(), self._driver)
        if transformer_engine:
            shutil.copytree(ENGINE, self._driver / "engine")
        compileall.compile_dir(self._driver, quiet=2)
