"""The check of host memory, on files that are laid out as the kernel's."""

from __future__ import annotations

from pathlib import Path

import pytest

from everstep.elastic.snapshots.host_memory import RESERVE_BYTES, problem, room, slots_for

GIB = 1 << 30


def host(root: Path, available_gib: int, files: dict[str, object]) -> Path:
    meminfo = f"MemTotal: 999999999 kB\nMemAvailable: {available_gib << 20} kB\nHugePages_Free: 0\n"
    for name, content in {"proc/meminfo": meminfo, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n".replace("\n\n", "\n"))
    return root


def test_a_buddy_doubles_what_is_needed(tmp_path: Path) -> None:
    root = host(tmp_path, 90, {})
    assert problem(3 * GIB, 8, False, root) is None
    assert problem(3 * GIB, 8, True, root) == (
        "Snapshots take 3.0 GiB per rank x 8 ranks on this node x 2 snapshots per rank x 2 for the "
        "copies from another node. The snapshots need 96.0 GiB more host memory, plus a reserve of "
        "512.0 MiB, but only 90.0 GiB are available (MemAvailable in /proc/meminfo). Free some "
        "memory on the node, or run the job on more nodes to make each rank's snapshot smaller. "
        "With --set megatron.snapshots=false, the job takes no snapshots and recovers from "
        "Megatron's checkpoints."
    )


@pytest.mark.parametrize(
    "files",
    [
        {
            "proc/self/cgroup": "0::/job/step",
            "sys/fs/cgroup/job/step/memory.max": "max",
            "sys/fs/cgroup/job/memory.max": 64 * GIB,
            "sys/fs/cgroup/job/memory.current": 60 * GIB,
            "sys/fs/cgroup/job/memory.stat": f"active_file {GIB}\ninactive_file {20 * GIB}",
        },
        {
            "proc/self/cgroup": "5:cpu,cpuacct:/\n4:memory:/seen/from/the/host",
            "sys/fs/cgroup/memory/memory.limit_in_bytes": 64 * GIB,
            "sys/fs/cgroup/memory/memory.usage_in_bytes": 60 * GIB,
            "sys/fs/cgroup/memory/memory.stat": (
                f"total_active_file {GIB}\ntotal_inactive_file {20 * GIB}"
            ),
        },
    ],
    ids=["v2", "v1"],
)
def test_the_limit_of_an_enclosing_cgroup_counts_without_its_cached_files(
    tmp_path: Path, files: dict[str, object]
) -> None:
    root = host(tmp_path, 900, files)
    assert problem(GIB, 12, False, root) is None
    found = problem(GIB, 13, False, root) or ""
    assert "only 25.0 GiB are available (the cgroup limit of 64.0 GiB" in found
    assert "--mem" in found


def test_a_host_that_tells_nothing_is_not_refused(tmp_path: Path) -> None:
    assert problem(1000 * GIB, 8, True, tmp_path) is None


@pytest.mark.parametrize(
    ("free", "held", "slots"),
    [(99, 0, (3, 3)), (29, 0, (2, 2)), (19, 0, (0, 0)), (10, 10, (1, 2)), (9, 90, (0, 0))],
)
def test_a_new_snapshot_must_fit_beside_the_loaded_one(free, held, slots) -> None:
    assert slots_for(10, free, held) == slots


@pytest.mark.parametrize(
    ("gpus", "available"),
    [((2, 10), 700), ((2,), 700), ((-1,), 1000), ((), 1000)],
    ids=["GB200", "a container with one of the GPUs", "GPU memory is offline", "no GPUs"],
)
def test_gpu_memory_is_not_host_memory_but_cxl_memory_is(tmp_path, gpus, available) -> None:
    files: dict[str, object] = {
        f"proc/driver/nvidia/gpus/{bus}/numa_status": f"Node:    {node}"
        for bus, node in enumerate(gpus)
    }
    for node, cpus, total in (0, "0-71", 480), (1, "", 256), (2, "", 184), (10, "", 184):
        sizes = {"MemTotal": total, "MemFree": 140, "Active(file)": 4, "Inactive(file)": 6}
        lines = (f"Node {node} {name}:   {size << 20} kB" for name, size in sizes.items())
        files[f"sys/devices/system/node/node{node}/meminfo"] = "\n".join(lines)
        files[f"sys/devices/system/node/node{node}/cpulist"] = cpus
    assert room(host(tmp_path, 1000, files)) == available * GIB - RESERVE_BYTES
