"""Probes in their own processes, with the real nvidia-ml-py and a mock of its library."""

import os
import resource
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from benchmarks.lib import fake_nvml
from everstep.elastic.agent.probe_process import RELAPSE_SECONDS, ProbeProcess
from everstep.health.events import DeviceId
from everstep.health.hardware_probe import ProbeAbsent
from everstep.health.probes.device_names import DeviceNames
from everstep.health.probes.nvml import Nvml, NvmlEvents, NvmlReadings
from everstep.health.probes.user_check import UserCheck
from everstep.health.signals import Reading
from tests.e2e.torchrun.jobs import until

GPU = DeviceId(0, 0)
CHECKS = """
import os, pathlib, re

def holds_the_lock():
    pathlib.Path(__file__).with_name("began").touch()
    re.match("(a+)+b", "a" * 99)

def raises():
    class OnlyHere(Exception): ...
    raise OnlyHere("no fan")
"""


@pytest.fixture
def driver(tmp_path, monkeypatch):
    pytest.importorskip("pynvml")
    fake_nvml.build(tmp_path)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv(fake_nvml.VARIABLE, str(tmp_path / "driver"))
    limits = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, limits[1]))
    yield fake_nvml.FakeDriver(tmp_path / "driver", {"count": 2, "value.1.margin": 9})
    resource.setrlimit(resource.RLIMIT_CORE, limits)


@pytest.fixture
def names():
    return DeviceNames([GPU])


def check(name, names, folder, monkeypatch):
    (folder / "site_checks.py").write_text(CHECKS)
    monkeypatch.syspath_prepend(folder)
    return closing(ProbeProcess(UserCheck(f"site_checks:{name}", 1.0), names))


def test_a_probe_shares_gpu_names_and_outlives_the_thread_that_first_read_it(driver, names):
    with closing(ProbeProcess(NvmlReadings(Nvml(names), 5.0), names)) as probe:
        with ThreadPoolExecutor() as thread:
            assert thread.submit(list, probe.read(0.0)).result() == []
        assert names.listed.keys() == {"GPU-0", "GPU-1"}
        names.assign(GPU, "GPU-1")
        assert Reading("temperature_margin", GPU, 9.0) in probe.read(1.0)


@pytest.mark.parametrize("call", ["nvmlInitWithFlags", "nvmlDeviceGetMarginTemperature"])
def test_a_probe_that_crashes_twice_in_an_hour_stays_off(driver, names, call, caplog):
    names.assign(GPU, "GPU-1")
    driver.write({f"crashes.{call}": 1})
    with closing(ProbeProcess(NvmlReadings(Nvml(names), 5.0), names)) as probe:
        for now in 0.0, RELAPSE_SECONDS + 1:
            with pytest.raises(ChildProcessError, match="SIGSEGV"):
                list(probe.read(now))
        with pytest.raises(ProbeAbsent, match="crashed twice"):
            list(probe.read(RELAPSE_SECONDS + 31))
        driver.write({f"crashes.{call}": None})
        with pytest.raises(ProbeAbsent, match="crashed twice"):
            list(probe.read(9 * RELAPSE_SECONDS))
    assert "'NVML readings' has crashed again" in caplog.text


def test_errors_are_reported_again_after_a_crash(driver, names):
    names.assign(GPU, "GPU-0")
    with closing(ProbeProcess(NvmlEvents(Nvml(names)), names)) as probe:
        assert list(probe.read(0.0)) == []
        driver.write({"crashes.nvmlEventSetWait_v2": 1})
        with pytest.raises(ChildProcessError):
            list(probe.read(1.0))
        driver.write({"crashes.nvmlEventSetWait_v2": None, "event.0": "0 8 79"})
        assert [(it.code, it.device) for it in probe.read(31.0)] == [(79, GPU)]


def test_a_missing_driver_is_no_crash(driver, names):
    driver.write({"count": 0})
    with closing(ProbeProcess(NvmlEvents(Nvml(names)), names)) as probe:
        for now in range(3):
            with pytest.raises(ProbeAbsent, match="lists no GPU"):
                list(probe.read(now))


def test_an_exception_arrives_without_its_class(names, tmp_path, monkeypatch):
    with (
        check("raises", names, tmp_path, monkeypatch) as probe,
        pytest.raises(RuntimeError, match="no fan"),
    ):
        list(probe.read(0.0))


def test_closing_ends_a_check_that_hangs_with_pythons_lock(names, tmp_path, monkeypatch, caplog):
    with ThreadPoolExecutor() as thread:
        with check("holds_the_lock", names, tmp_path, monkeypatch) as probe:
            reading = thread.submit(list, probe.read(0.0))
            until((tmp_path / "began").exists, str)
        assert isinstance(reading.exception(60), ProbeAbsent)
    assert "crashed" not in caplog.text
