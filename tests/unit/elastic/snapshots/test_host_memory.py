"""The check of host memory, on files that are laid out as the kernel's."""

from __future__ import annotations

from pathlib import Path

import pytest

from everstep.elastic.snapshots.host_memory import (
    RESERVE_BYTES,
    describe_need,
    problem,
    room,
    slots_for,
)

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
        "Launched with --set megatron.snapshots=false, the job takes no snapshots and "
        "recovers from "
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
    need = describe_need(GIB, has_buddy=True, saves=True, root=root)
    assert need.endswith("This machine's cgroup allows 64.0 GiB.")


@pytest.mark.parametrize(
    ("has_buddy", "saves", "words"),
    [
        (True, True, "60.0 GiB of host memory for 2 snapshots, 2 backups for another node and Meg"),
        (True, False, "48.0 GiB of host memory for 2 snapshots and 2 backups for another node, on"),
        (False, True, "36.0 GiB of host memory for 2 snapshots and Megatron's saves, on top of"),
        (False, False, "24.0 GiB of host memory for 2 snapshots, on top of what the script uses."),
    ],
)
def test_the_need_counts_backups_and_saves_only_if_the_job_has_them(
    tmp_path, has_buddy, saves, words
) -> None:
    need = describe_need(12 * GIB, has_buddy=has_buddy, saves=saves, root=tmp_path)
    assert words in need and "This machine" not in need


@pytest.mark.parametrize(
    ("own_gib", "words"),
    [
        (100, "grows to 800.0 GiB. This machine has 953.7 GiB."),
        (150, "only 953.7 GiB, so nodes like it could take no snapshots after such a failure."),
        (200, "only 953.7 GiB, so nodes like it could take no snapshots. If yours have as little"),
    ],
)
def test_the_need_is_compared_with_all_of_the_memory_even_if_it_is_in_use(
    tmp_path, own_gib, words
) -> None:
    root = host(tmp_path, 1, {})
    own = own_gib * GIB
    assert words in describe_need(own, has_buddy=True, saves=True, later=8 * own, root=root)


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
    total = "585.7" if available == 700 else "953.7"
    assert f"has {total} GiB" in describe_need(1, has_buddy=False, saves=False, root=tmp_path)
