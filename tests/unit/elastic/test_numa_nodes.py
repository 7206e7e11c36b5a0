"""A thread allocates on a device's NUMA node if it can, and anywhere otherwise."""

import os

import pytest

from everstep.elastic.linux import numa_nodes


@pytest.mark.parametrize(
    ("node", "cpus", "moves"),
    [(1, "{0}-{0},9000", True), (1, "9000-9003", False), (1, "", False), (-1, "{0}", False)],
)
def test_a_thread_visits_the_allowed_cpus_near_a_device(tmp_path, monkeypatch, node, cpus, moves):
    allowed = os.sched_getaffinity(0)
    monkeypatch.setattr(numa_nodes, "ROOT", tmp_path)
    for name, text in {
        "sys/bus/pci/devices/0000:1b:00.0/numa_node": node,
        "sys/devices/system/node/node1/cpulist": cpus.format(max(allowed)),
    }.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(f"{text}\n")
    with numa_nodes.allocating_on(numa_nodes.node_of("0000:1b:00.0")):
        assert os.sched_getaffinity(0) == ({max(allowed)} if moves else allowed)
    assert os.sched_getaffinity(0) == allowed
