"""Network cards, in a tree of files like those of the kernel."""

from __future__ import annotations

from pathlib import Path

import pytest

from everstep.elastic.config.device_rules import load_rules
from everstep.health.events import DeviceId
from everstep.health.hardware import QUIET_SECONDS, HardwareHealth
from everstep.health.hardware_probe import ProbeAbsent
from everstep.health.probes.device_names import Accelerator, DeviceNames
from everstep.health.probes.nic import NetworkCards
from everstep.health.signals import Reading

FIRST, SECOND = DeviceId(0, 0), DeviceId(0, 1)


class Tree:
    """A host with two devices, each behind a switch of its own, under `root`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for place in ("00", "01"):
            self._card(place, f"0000:1{place[1]}:00.0")
        (root / "sys/class/net").mkdir(parents=True)
        (root / "sys/class/infiniband").mkdir()

    def _above(self, switch: str, address: str) -> str:
        return f"pci0000:00/0000:00:{switch}.0/0000:0{switch[1]}:00.0"

    def _card(self, switch: str, address: str) -> Path:
        card = self.root / "sys/devices" / self._above(switch, address) / address
        card.mkdir(parents=True, exist_ok=True)
        links = self.root / "sys/bus/pci/devices"
        links.mkdir(parents=True, exist_ok=True)
        (links / address).symlink_to(card)
        return card

    def port(self, name: str, switch: str, state: str = "4: ACTIVE") -> Path:
        """An InfiniBand card behind this switch, with one port."""
        card = self._card(switch, f"0000:2{name[-1]}:00.0")
        adapter = self.root / "sys/class/infiniband" / name
        port = adapter / "ports/1"
        (port / "counters").mkdir(parents=True)
        (adapter / "device").symlink_to(card)
        (port / "state").write_text(f"{state}\n")
        (port / "counters/link_downed").write_text("0\n")
        (port / "counters/symbol_error").write_text("7\n")
        return port

    def interface(self, name: str, switch: str | None, state: str = "up") -> Path:
        """An interface of an Ethernet card, or a virtual one."""
        interface = self.root / "sys/class/net" / name
        interface.mkdir()
        (interface / "operstate").write_text(f"{state}\n")
        (interface / "carrier_changes").write_text("2\n")
        if switch is not None:
            (interface / "device").symlink_to(self._card(switch, f"0000:3{name[-1]}:00.0"))
        return interface


class AzureTree(Tree):
    """A VM in which each device has a bus of its own."""

    def _above(self, switch: str, address: str) -> str:
        return f"LNXSYSTM:00/LNXSYBUS:00/ACPI0004:00/VMBUS:00/guid-{address}/pci0000:00"


@pytest.fixture
def tree(tmp_path: Path, request: pytest.FixtureRequest) -> Tree:
    return getattr(request, "param", Tree)(tmp_path)


@pytest.fixture
def cards(tree: Tree) -> NetworkCards:
    names = DeviceNames((FIRST, SECOND))
    names.learn([Accelerator("0000:10:00", "GPU-0"), Accelerator("0000:11:00", "GPU-1")])
    names.assign(FIRST, "GPU-0")
    names.assign(SECOND, "GPU-1")
    return NetworkCards(names, tree.root, 5.0)


def down(cards: NetworkCards, name: str = "nic_down") -> dict[DeviceId | None, float]:
    return {
        each.device: each.value
        for each in cards.read(0.0)
        if isinstance(each, Reading) and each.name == name
    }


def test_a_card_serves_the_device_behind_the_same_switch(tree: Tree, cards: NetworkCards) -> None:
    near, other = tree.port("mlx0", "00"), tree.port("mlx1", "01")
    assert down(cards) == {FIRST: 0, SECOND: 0}
    (other / "state").write_text("1: DOWN\n")
    assert down(cards) == {FIRST: 0, SECOND: 1}
    (near / "state").write_text("2: INIT\n")
    assert down(cards) == {FIRST: 1, SECOND: 1}


def test_one_of_two_ports_is_half_a_loss(tree: Tree, cards: NetworkCards) -> None:
    tree.port("mlx0", "00")
    port = tree.port("mlx1", "00")
    down(cards)
    (port / "state").write_text("1: DOWN\n")
    assert down(cards) == {FIRST: 0}
    assert down(cards, "nic_partly_down") == {FIRST: 1}


def test_counters_are_read(tree: Tree, cards: NetworkCards) -> None:
    tree.port("mlx0", "00")
    tree.interface("eth1", "01")
    found = {(r.name, r.device): r.value for r in cards.read(0.0) if isinstance(r, Reading)}
    assert found["nic_flaps", FIRST] == 0
    assert found["nic_errors", FIRST] == 7
    assert found["nic_flaps", SECOND] == 2


def test_a_flap_of_an_ethernet_port_counts_once(tree: Tree, cards: NetworkCards) -> None:
    (tree.interface("eth1", "01") / "carrier_down_count").write_text("1\n")
    assert down(cards, "nic_flaps") == {SECOND: 1}


@pytest.mark.parametrize(("seconds", "lost"), [(10, set()), (60, {FIRST})])
def test_missing_card_counts_as_down_until_it_returns(
    tree: Tree, cards: NetworkCards, seconds: int, lost: set[DeviceId]
) -> None:
    adapter = tree.port("mlx0", "00").parent.parent
    health = HardwareHealth(0, 1, (FIRST, SECOND), load_rules())
    failed: set[DeviceId] = set()
    for now in range(0, 200, 5):
        if now == 10:
            adapter.rename(tree.root / "away")
        if now == 10 + seconds:
            (tree.root / "away").rename(adapter)
        health.observe(cards.read(now), now)
        failed |= health.failed
    assert failed == lost
    assert not health.failed | health.degraded


def test_slow_port_degrades_its_gpu_until_the_rate_is_back(tree: Tree, cards: NetworkCards) -> None:
    (tree.port("mlx0", "00") / "rate").write_text("100 Gb/sec (4X EDR)\n")
    port = tree.port("mlx1", "01")
    health = HardwareHealth(0, 1, (FIRST, SECOND), load_rules())
    now = 0.0
    events = []
    for state, rate, seconds, degraded in (
        ("4: ACTIVE", "400 Gb/sec (4X NDR)", 100, set()),
        ("4: ACTIVE", "200 Gb/sec (2X NDR)", 20, set()),
        ("4: ACTIVE", "400 Gb/sec (4X NDR)", 20, set()),
        ("1: DOWN", "10 Gb/sec (4X SDR)", 20, set()),
        ("4: ACTIVE", "100 Gb/sec (1X NDR)", 40, {SECOND}),
        ("4: ACTIVE", "100 Gb/sec (1X NDR)", 10 * QUIET_SECONDS, {SECOND}),
        ("4: ACTIVE", "400 Gb/sec (4X NDR)", QUIET_SECONDS + 1, set()),
    ):
        (port / "state").write_text(f"{state}\n")
        (port / "rate").write_text(f"{rate}\n")
        for _ in range(20):
            now += seconds / 20
            events += health.observe(cards.read(now), now)
        assert (health.degraded, health.failed) == (degraded, set())
    (event,) = events
    assert "below its earlier rate (mlx1/1): 300 for 30" in str(event)


def test_rate_of_a_port_that_is_down_does_not_count(tree: Tree, cards: NetworkCards) -> None:
    port = tree.port("mlx0", "00")
    for state, gbps in ("4: ACTIVE", 25), ("1: DOWN", 40), ("4: ACTIVE", 25):
        (port / "state").write_text(f"{state}\n")
        (port / "rate").write_text(f"{gbps} Gb/sec\n")
        assert down(cards, "nic_rate_lost") == {FIRST: 0}


@pytest.mark.parametrize("unknown", ["-1", "0", "65535", "4294967295", ""])
def test_only_known_ethernet_speeds_count(tree: Tree, cards: NetworkCards, unknown: str) -> None:
    interface = tree.interface("eth1", "01")
    for speed, lost in ("10000", 0), ("25000", 0), (unknown, 0), ("25000", 0), ("10000", 15):
        (interface / "speed").write_text(f"{speed}\n")
        assert down(cards, "nic_rate_lost") == {SECOND: lost}


@pytest.mark.parametrize("tree", [AzureTree], indirect=True)
def test_on_azure_only_infiniband_ports_count(tree: Tree, cards: NetworkCards) -> None:
    ports = [tree.port(f"mlx{number}", "00") for number in range(3)]
    for port, layer in zip(ports, ("InfiniBand", "InfiniBand", "Ethernet"), strict=True):
        (port / "link_layer").write_text(f"{layer}\n")
    interface = tree.interface("eth0", "00")
    down(cards)
    ports[2].parent.parent.rename(tree.root / "away")
    (interface / "operstate").write_text("down\n")
    assert down(cards, "nic_partly_down") == {FIRST: 0, SECOND: 0}
    (ports[0] / "state").write_text("1: DOWN\n")
    assert down(cards, "nic_partly_down") == {FIRST: 1, SECOND: 1}
    assert down(cards) == {FIRST: 0, SECOND: 0}


def test_cards_that_serve_no_device_are_left_alone(tree: Tree, cards: NetworkCards) -> None:
    tree.interface("lo0", None)
    tree.interface("eth2", "02")
    tree.port("mlx0", "00", "1: DOWN")
    with pytest.raises(ProbeAbsent, match="No GPU has its own network card"):
        list(cards.read(0.0))


def test_rubbish_in_a_counter_is_no_figure(tree: Tree, cards: NetworkCards) -> None:
    port = tree.port("mlx0", "00")
    (port / "counters/symbol_error").write_bytes(b"\xff\n")
    (port / "counters/link_downed").unlink()
    assert next(each for each in cards.read(0.0) if isinstance(each, Reading)).value == 0
