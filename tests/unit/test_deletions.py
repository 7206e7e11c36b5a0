"""Only the listed modules delete or truncate files. Others ask `elastic.run_files.ownership`."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DELETES = re.compile(r"rmtree|remove_tree|\.unlink\b|os\.remove\b|\.rm(_file)?\(|[.f]truncate\(")
MAY_DELETE = {
    "files that ownership.py has judged, or their folder": """
        elastic/run_files/lines.py
        elastic/run_files/ownership.py
        elastic/run_files/run_dir.py
        trainer/cli/main.py
        trainer/tools/selftest/demo/jobs.py
        trainer/tools/verify/jobs.py
        trainer/tools/verify/orders.py
    """,
    "temporary files and folders of their own": """
        elastic/faults/storage.py
        elastic/launch/code.py
        elastic/linux/file_systems.py
        elastic/linux/readers.py
        elastic/linux/shared_memory.py
        elastic/store/private_etcd.py
        trainer/tools/emulator/hardware.py
        trainer/inspection/private_files.py
        trainer/tools/weights/bridge_export.py
        trainer/features/warm_up/isolation.py
        trainer/operations/running_job.py
        trainer/features/metrics/gpu_usage/profiler.py
        trainer/tools/selftest/gpu_check/launchers.py
    """,
    "files whose content they have recognized, or whose creation they have recorded": """
        elastic/checkpoint/owner.py
        elastic/faults/injection.py
        elastic/launch/requests.py
        trainer/launch/recorded_command.py
        trainer/features/metrics/logged_steps.py
    """,
    "paths that only everstep would choose, such as those in SAVE/everstep": """
        elastic/allocation/node_rendezvous.py
        elastic/run_files/not_started.py
        elastic/snapshots/files.py
        elastic/store/etcd_members.py
        trainer/features/checkpoints/load_record.py
        trainer/worker/command.py
        trainer/worker/gpu_check.py
        trainer/worker/supervisor.py
        trainer/operations/upgrade.py
    """,
    "checkpoints, trackers and data indexes": """
        elastic/checkpoint/megatron_tracker.py
        elastic/checkpoint/skipped.py
        trainer/hooks/data_indexes.py
        trainer/features/checkpoints/save_files/exclusive_files.py
        trainer/features/checkpoints/save_files/kept_checkpoints.py
        trainer/features/checkpoints/save_files/repeated_saves.py
        trainer/features/checkpoints/save_files/save_folder.py
        trainer/features/checkpoints/save_files/save_writer.py
    """,
    "what their callers name": "elastic/checkpoint/paths.py",
    "a broken link under the old name of a run": "elastic/run_files/moved_dir.py",
    "nothing, since they only name these calls": """
        trainer/features/snapshots/added_state/saving_code.py
        trainer/script/file_changes.py
        trainer/tools/verify/probe/overlay.py
    """,
}
"""The modules by what they delete. Users read the same in docs/run-directory.md."""


def test_only_the_listed_modules_delete_files() -> None:
    deleting = {
        str(path.relative_to(ROOT))
        for package in ("trainer", "elastic", "ntp", "health")
        for path in (ROOT / package).rglob("*.py")
        if DELETES.search(path.read_text(encoding="utf-8"))
    }
    assert deleting == set(" ".join(MAY_DELETE.values()).split())
