"""Probes of NVIDIA GPUs, through the real Python package and a fake NVML library."""

from __future__ import annotations

import ctypes
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from benchmarks.lib.fake_nvml import (
    ACTION_EVENT,
    COMPILER,
    ECC_ERRORS,
    ECC_EVENT,
    LINK_CRC,
    LINK_STATE,
    RECOVERY_ACTION,
    VARIABLE,
    XID_EVENT,
    FakeDriver,
    build,
)
from everstep.health.events import DeviceId
from everstep.health.hardware_probe import HardwareProbe, ProbeAbsent
from everstep.health.probes.device_names import DeviceNames
from everstep.health.probes.nvml import Nvml, NvmlEvents, NvmlReadings, nvlink_domain
from everstep.health.probes.user_check import UserCheck
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message, Reading
from everstep.trainer.worker.nvlink import domain_of

pynvml = pytest.importorskip("pynvml")
FIRST, SECOND = DeviceId(0, 0), DeviceId(0, 1)


@pytest.fixture(scope="session")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which(COMPILER) is None:
        pytest.skip(f"there is no C compiler, {COMPILER}")
    return build(tmp_path_factory.mktemp("nvml"))


@pytest.fixture
def driver(library: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeDriver:
    script = tmp_path / "driver"
    monkeypatch.setenv(VARIABLE, os.fspath(script))
    monkeypatch.setattr(pynvml, "nvmlLib", ctypes.CDLL(os.fspath(library)))
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
    return FakeDriver(script, {"count": 2})


@pytest.fixture
def session() -> Nvml:
    names = DeviceNames((FIRST, SECOND))
    names.assign(FIRST, "GPU-0")
    names.assign(SECOND, "GPU-1")
    return Nvml(names)


def read(probe: HardwareProbe, times: int = 1) -> list[HardwareSignal]:
    return [signal for now in range(times) for signal in probe.read(float(now))]


def codes(signals: Sequence[HardwareSignal]) -> list[tuple[int | str, DeviceId | None]]:
    return [(each.code, each.device) for each in signals if isinstance(each, Message)]


def test_all_figures_of_a_device_are_read(driver: FakeDriver, session: Nvml) -> None:
    driver.write(
        {
            f"field.0.{RECOVERY_ACTION}.0": 4,
            f"field.0.{ECC_ERRORS}.0": 7,
            f"field.0.{LINK_STATE}.0": 1,
            f"field.0.{LINK_STATE}.1": 0,
            f"field.0.{LINK_CRC}.0": 12,
            "value.0.margin": 30,
            "value.0.sram_threshold": 1,
            "value.0.fabric_health": 2,
            "value.0.lanes": 8,
            "value.0.most_lanes": 16,
        }
    )
    signals = read(NvmlReadings(session, 5.0))
    assert codes(signals) == [(4, FIRST)]
    readings = {(each.name, each.part): each.value for each in signals if isinstance(each, Reading)}
    assert readings == {
        ("uncorrectable_ecc", ""): 7,
        # A link that was never up is not connected.
        ("nvlink_down", "link 0"): 0,
        ("nvlink_errors", "link 0"): 12,
        ("temperature_margin", ""): 30,
        ("sram_threshold", ""): 1,
        ("fabric_unhealthy", ""): 1,
        ("pcie_lanes_lost", ""): 8,
    }


def test_throttling_is_timed_without_the_fields_that_nvidia_has_renumbered(driver, session):
    probe = NvmlReadings(session, 5.0)
    driver.write({"count": 1, **{f"field.0.{number}.0": 10**12 for number in range(251, 272)}})
    found = []
    for reasons in (
        pynvml.nvmlClocksEventReasonSwPowerCap,
        pynvml.nvmlClocksEventReasonSwThermalSlowdown,
        pynvml.nvmlClocksEventReasonHwThermalSlowdown,
        pynvml.nvmlClocksEventReasonHwPowerBrakeSlowdown,
    ):
        driver.write({"value.0.clock_reasons": reasons})
        values = {each.name: each.value for each in read(probe)}
        found.append((values["thermal_slowdown"], values["power_brake"]))
    assert found == [(0, 0), (5, 0), (10, 0), (10, 5)]


def test_a_link_that_was_up_is_missed(driver: FakeDriver, session: Nvml) -> None:
    probe = NvmlReadings(session, 5.0)
    driver.write({"count": 1, f"field.0.{LINK_STATE}.3": 1})
    read(probe)
    driver.write({f"field.0.{LINK_STATE}.3": 0})
    assert Reading("nvlink_down", FIRST, 1.0, "link 3") in read(probe)


def test_devices_are_read_in_turns(driver: FakeDriver, session: Nvml) -> None:
    driver.write({f"field.{board}.{ECC_ERRORS}.0": 0 for board in range(2)})
    probe = NvmlReadings(session, 5.0)
    read(probe, 2)
    assert [each.device for each in read(probe, 4)] == [FIRST, SECOND, FIRST, SECOND]
    assert probe.seconds == 2.5


def test_devices_of_others_are_left_alone(driver: FakeDriver) -> None:
    names = DeviceNames((FIRST,))
    names.assign(FIRST, "GPU-1")
    driver.write({f"field.{board}.{ECC_ERRORS}.0": board for board in range(2)})
    driver.write({"event.0": f"0 {XID_EVENT} 79", "event.1": f"1 {XID_EVENT} 46"})
    session = Nvml(names)
    assert read(NvmlReadings(session, 5.0), 2) == [Reading("uncorrectable_ecc", FIRST, 1)] * 2
    assert codes(read(NvmlEvents(session))) == [(46, FIRST)]


def test_a_driver_that_knows_less_says_less(driver: FakeDriver, session: Nvml) -> None:
    driver.write({"value.0.margin": 30})
    assert read(NvmlReadings(session, 5.0)) == [Reading("temperature_margin", FIRST, 30.0)]
    # The library has no such function, and the device no such figure.
    assert {"nvmlDeviceGetUnrepairableMemoryFlag_v1", "nvmlDeviceGetCurrPcieLinkWidth"} <= (
        session.missing
    )


def test_a_denied_call_costs_only_its_own_reading(driver: FakeDriver, session: Nvml) -> None:
    driver.write({"value.0.fabric_health": 1, "error.nvmlDeviceGetSramEccErrorStatus": 4})
    assert read(NvmlReadings(session, 5.0)) == [Reading("fabric_unhealthy", FIRST, 0.0)]


@pytest.mark.parametrize("call", ["GetCount_v2", "GetFieldValues", "GetUUID"])
def test_a_denied_essential_call_blames_no_gpu(
    driver: FakeDriver, session: Nvml, call: str
) -> None:
    probe = NvmlReadings(session, 5.0)
    read(probe)
    driver.write({"count": 1, f"error.nvmlDevice{call}": 4})
    with pytest.raises(ProbeAbsent, match="denies"):
        next(probe.read(1.0))


def test_what_the_driver_asks_for_is_said_once(driver: FakeDriver, session: Nvml) -> None:
    probe = NvmlReadings(session, 5.0)
    driver.write({"count": 1})
    assert codes(read(probe)) == []
    driver.write({"error.nvmlDeviceGetFieldValues": 16})
    assert codes(read(probe, 3)) == [(1, FIRST)]
    # A number that no rule knows is passed on.
    driver.write({"error.nvmlDeviceGetFieldValues": None, f"field.0.{RECOVERY_ACTION}.0": 99})
    assert codes(read(probe, 3)) == [(99, FIRST)]
    driver.write({f"field.0.{RECOVERY_ACTION}.0": 0})
    assert codes(read(probe, 3)) == [(0, FIRST)]


def test_three_ways_to_lose_a_device_are_told_apart(driver: FakeDriver, session: Nvml) -> None:
    probe = NvmlReadings(session, 5.0)
    read(probe, 2)
    driver.write({"error.board.1": 15})
    assert codes(read(probe, 4)) == [("device_lost", SECOND)]
    driver.write({"count": 0, "error.board.0": 2})
    assert codes(read(probe, 2)) == [("device_missing", FIRST)]
    driver.write({"error.nvmlDeviceGetCount_v2": 9})
    assert codes(read(probe)) == [("driver_gone", None)]


def test_a_lost_device_hides_no_other(driver: FakeDriver, session: Nvml) -> None:
    driver.write({"error.board.0": 15})
    readings, events = NvmlReadings(session, 5.0), NvmlEvents(session)
    driver.write({f"field.1.{ECC_ERRORS}.0": 0, "event.0": f"1 {XID_EVENT} 13"})
    assert [each.device for each in read(readings, 2)] == [SECOND, SECOND]
    assert codes(read(events)) == [(13, SECOND)]
    driver.write({"error.nvmlEventSetWait_v2": 15})
    assert read(events) == []
    driver.write({"error.nvmlEventSetWait_v2": None, "event.0": f"1 {XID_EVENT} 31"})
    assert codes(read(events)) == [(31, SECOND)]


def test_a_device_that_cannot_be_read_stops_no_other(driver: FakeDriver, session: Nvml) -> None:
    probe = NvmlReadings(session, 5.0)
    read(probe, 2)
    driver.write({"error.board.0": 999, f"field.1.{ECC_ERRORS}.0": 0})
    found = read(probe, 2)
    assert codes(found) == [("device_unreadable", FIRST)]
    assert found[-1].device == SECOND


def test_a_link_that_sleeps_is_up(driver: FakeDriver, session: Nvml) -> None:
    driver.write({"count": 1, f"field.0.{LINK_STATE}.0": 2})
    probe = NvmlReadings(session, 5.0)
    assert read(probe) == [Reading("nvlink_down", FIRST, 0.0, "link 0")]
    driver.write({f"field.0.{LINK_STATE}.0": None})
    assert read(probe) == [], "no answer is no link that is down"


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"error.nvmlInitWithFlags": 9}, "The NVIDIA driver does not respond: Driver Not Loaded"),
        ({"count": 0}, "The NVIDIA driver lists no GPU"),
    ],
)
def test_a_host_without_devices_has_no_readings(
    driver: FakeDriver, session: Nvml, values: dict[str, object], reason: str
) -> None:
    driver.write(values)
    for probe in NvmlReadings(session, 5.0), NvmlEvents(session):
        with pytest.raises(ProbeAbsent, match=reason):
            read(probe)


def test_events_name_the_device_and_not_its_index(driver: FakeDriver, session: Nvml) -> None:
    # After a reset the first device may come last.
    driver.write({"index.0": 1, "index.1": 0})
    probe = NvmlEvents(session)
    assert read(probe) == []
    driver.write(
        {
            "event.0": f"0 {XID_EVENT} 79",
            "event.1": f"1 {ECC_EVENT} 0",
            "event.2": f"1 {ACTION_EVENT} 0",
            f"field.1.{RECOVERY_ACTION}.0": 2,
        }
    )
    assert read(probe) == [
        Message(Section.XID, 79, FIRST, "NVML"),
        Message(Section.XID, 48, SECOND, "NVML"),
        Message(Section.RECOVERY_ACTION, 2, SECOND, "NVML"),
    ]
    assert read(probe) == []
    probe.close()


@pytest.mark.parametrize("error", [None, 16])
def test_an_action_that_cannot_be_read_is_not_taken_for_none(
    driver: FakeDriver, session: Nvml, error: int | None
) -> None:
    driver.write({"error.nvmlDeviceGetFieldValues": error})
    driver.write({"event.0": f"0 {ACTION_EVENT} 0", "event.1": f"1 {XID_EVENT} 13"})
    assert codes(read(NvmlEvents(session))) == [(13, SECOND)]


def test_the_last_link_is_read_with_the_fields_of_blackwell(
    driver: FakeDriver, session: Nvml
) -> None:
    link, errors = pynvml.NVML_NVLINK_MAX_LINKS - 1, pynvml.NVML_FI_DEV_NVLINK_COUNT_RCV_ERRORS
    driver.write({f"field.0.{LINK_STATE}.{link}": 1, f"field.0.{errors}.{link}": 7})
    assert Reading("nvlink_errors", FIRST, 7, f"link {link}") in read(NvmlReadings(session, 5.0))


def test_devices_without_events_have_no_such_probe(driver: FakeDriver, session: Nvml) -> None:
    driver.write({"value.0.events": 0, "value.1.events": 0})
    with pytest.raises(ProbeAbsent, match="XIDs come from the kernel log"):
        read(NvmlEvents(session))


def test_the_check_of_nvidia_resiliency_ext_can_be_added(driver: FakeDriver) -> None:
    pytest.importorskip("nvidia_resiliency_ext.shared_utils.health_check")
    driver.write({f"field.{board}.{RECOVERY_ACTION}.0": 0 for board in range(2)})
    place = "nvidia_resiliency_ext.shared_utils.health_check:GPUHealthCheck"
    check = UserCheck(place, 60.0)
    assert read(check, 2) == []
    driver.write({f"field.1.{RECOVERY_ACTION}.0": 1})
    assert codes(read(check, 2)) == [("check_failed", None)] * 2


@pytest.mark.parametrize(
    ("answers", "domain"),
    [
        pytest.param(
            {"fabric.1": "255 9 3 0"}, "00000000-0000-0000-0000-0000000000ff.9", id="rack"
        ),
        pytest.param({"fabric.1": "0 32766 3 0"}, "", id="HGX"),
        pytest.param({"fabric.1": "0 0 0 0"}, "", id="no NVSwitch"),
        pytest.param({"error.nvmlDeviceGetGpuFabricInfoV": 13}, "", id="old driver"),
    ],
)
def test_nvlink_domain_is_the_cluster_uuid_and_clique(driver, answers, domain):
    driver.write({"fabric.0": "1 1 3 0", **answers})
    assert nvlink_domain("GPU-1") == domain


@pytest.mark.parametrize(
    ("answers", "reason"),
    [
        ({"fabric.1": "7 9 2 0"}, "has not joined its NVLink fabric (state 2, status 0)"),
        ({"fabric.1": "7 9 3 999"}, "has not joined its NVLink fabric (state 3, status 999)"),
        ({"error.nvmlDeviceGetGpuFabricInfoV": 999}, "cannot read the NVLink fabric"),
        ({"error.nvmlDeviceGetCount_v2": 999}, "does not respond"),
        ({"count": 1}, "does not list GPU-1"),
        (None, "nvidia-ml-py is too old"),
    ],
)
def test_worker_explains_an_unknown_nvlink_domain(driver, monkeypatch, capsys, answers, reason):
    if answers is None:
        monkeypatch.delattr(pynvml, "nvmlDeviceGetGpuFabricInfoV")
    driver.write(answers or {})
    assert domain_of("GPU-1") == "" and reason in capsys.readouterr().err
    monkeypatch.setenv("EVERSTEP_NVLINK_DOMAIN", "rack 4")
    assert domain_of("GPU-1") == "rack 4"
