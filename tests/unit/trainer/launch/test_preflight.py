"""Preflight checks run before any process starts, and report all problems at once."""

from __future__ import annotations

import errno
import os
import resource
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from builders import CONFIGS, DEMO
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load
from everstep.trainer.launch import gpu_count, preflight
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.preflight import Start, missing
from everstep.trainer.launch.process_role import LOOPBACK


def job(run_dir: Path, *overrides: str) -> Start:
    config = load(DEMO, overrides)
    return Start(config, (), run_dir, range(config.cluster.nodes), LOOPBACK, whole=True)


def node(run_dir: Path, *overrides: str, host: str | None = None) -> Start:
    return Start(load(DEMO, overrides), (), run_dir, range(1, 2), host)


@pytest.fixture(autouse=True)
def gpus(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Makes this machine one with so many GPUs, 8 at first, and with a torch that uses them."""

    def have(count: int) -> None:
        tmp_path = tmp_path_factory.mktemp("dev")
        for number in range(count):
            (tmp_path / f"nvidia{number}").touch()
        (tmp_path / "nvidiactl").touch()
        monkeypatch.setattr(gpu_count, "DEVICES", tmp_path)
        monkeypatch.setattr(
            gpu_count.runpy, "run_path", lambda _path: {"cuda": "13.0", "hip": None}
        )
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    have(8)
    return have


def test_the_demo_lacks_nothing(tmp_path: Path) -> None:
    assert missing(job(tmp_path / "new" / "run")) == []
    assert list(tmp_path.iterdir()) == []  # Looking leaves nothing behind.


def test_all_that_is_missing_is_refused_at_once_and_nothing_starts(tmp_path: Path) -> None:
    (tmp_path / "steps.jsonl").touch()
    arguments = ["run", str(DEMO), "--run-dir", str(tmp_path)]
    result = CliRunner().invoke(app, [*arguments, "--set", "health.extra_checks=[no.such:check]"])
    assert result.exit_code == 2
    assert "no.such:check was not found" in result.output
    assert "already contains a run (steps.jsonl)" in result.output
    assert "pretrain_gpt.py is not a file" in result.output
    assert [path.name for path in tmp_path.iterdir()] == ["steps.jsonl"]


def test_looking_loads_no_torch() -> None:
    code = (
        "import sys; from pathlib import Path; from everstep.trainer.launch.preflight import *;"
        "from everstep.trainer.config.file import load;"
        "from everstep.trainer.launch.process_role import LOOPBACK;"
        f"missing(Start(load(Path({str(DEMO)!r})), (), Path('x'), range(2), LOOPBACK, True));"
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("present", "visible", "counted"),
    [
        (4, None, 4),
        (0, None, 0),
        (4, "", 0),
        (4, "-1", 0),
        (4, "NoDevFiles", 0),
        (4, "0,2", 2),
        (4, "1,-1,2", 1),
        (2, "GPU-8a0f,GPU-77bd", 2),
    ],
)
def test_gpus_are_counted_as_cuda_counts_them(
    gpus: Any, monkeypatch: pytest.MonkeyPatch, present: int, visible: str | None, counted: int
) -> None:
    gpus(present)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert count_accelerators() == counted


def test_a_torch_without_cuda_finds_no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    torch = pytest.importorskip("torch")
    assert count_accelerators() == torch.cuda.device_count()


def test_each_worker_needs_a_gpu_of_its_own(gpus: Any, tmp_path: Path) -> None:
    gpus(4)
    (problem,) = missing(job(tmp_path / "run"))
    assert problem.startswith("This machine has 4 GPUs for 8 ranks")
    assert missing(node(tmp_path / "run")) == []
    (problem,) = missing(
        node(tmp_path / "run", "cluster.devices_per_node=8", "cluster.spare_devices=8")
    )
    assert problem.startswith("This host has 4 GPUs, but cluster.devices_per_node is 8")


def test_without_gpus_a_megatron_job_is_told_to_emulate_them(gpus: Any, tmp_path: Path) -> None:
    gpus(0)
    (problem,) = missing(job(tmp_path / "run"))
    assert problem.endswith("everstep emulate --gpus 4 --")
    assert missing(job(tmp_path / "run", "megatron.why_not.hooks=it has its own loop")) == []


def test_the_limit_of_open_files_is_raised_or_refused(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    limits: list[tuple[int, int]] = []
    monkeypatch.setattr(preflight.resource, "setrlimit", lambda _kind, both: limits.append(both))
    for hard, raised in ((4096, 4096), (resource.RLIM_INFINITY, 1 << 17), (1 << 20, 1 << 17)):
        monkeypatch.setattr(preflight.resource, "getrlimit", lambda _kind, hard=hard: (32, hard))
        assert missing(job(tmp_path / "run")) == []
        assert limits.pop() == (raised, hard)
    monkeypatch.setattr(preflight.resource, "getrlimit", lambda _kind: (32, 48))
    (problem,) = missing(job(tmp_path / "run"))
    assert "needs about 96 open files, but the limit is 48. Raise the hard limit" in problem
    assert limits == []


def test_open_files_must_suffice_for_every_connection_to_rank_0(
    gpus: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    gpus(8)
    monkeypatch.setattr(preflight.resource, "getrlimit", lambda _kind: (1024, 4096))
    monkeypatch.setattr(preflight.resource, "setrlimit", lambda _kind, _both: None)
    config = load(CONFIGS / "llama-3.1-405b.yaml")
    (problem,) = preflight._descriptors(Start(config, (), tmp_path, range(1)))
    assert "needs about 24,648 open files, but the limit is 4,096" in problem
    controller = Start(config, (), tmp_path, range(0))
    assert not list(preflight._descriptors(controller))


def test_directories_that_cannot_be_used_are_named(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    (problem,) = missing(job(tmp_path / "file" / "run"))
    assert f"Nothing can be written to {tmp_path}/file (Not a directory)" in problem
    (problem,) = missing(job(Path("/proc/run")))
    assert "Nothing can be written to /proc (" in problem
    long = str(tmp_path / ("a" * 100))
    monkeypatch.setattr(preflight.multiprocessing.util, "get_temp_dir", lambda: long)
    (problem,) = missing(job(tmp_path / "run"))
    assert problem.startswith("TMPDIR is too long")


def test_an_address_of_another_machine_is_refused(tmp_path: Path) -> None:
    (problem,) = missing(node(tmp_path, host="192.0.2.1"))
    assert (
        "at 192.0.2.1, because no port can be opened there (Cannot assign requested address)"
        in problem
    )
    assert missing(node(tmp_path, host="127.0.0.1")) == []


def test_an_etcd_that_cannot_be_used_is_refused(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    elsewhere = ("store.endpoints=[127.0.0.1:1]", "store.ca=/none/ca.pem")
    (problem,) = missing(job(tmp_path / "run", *elsewhere))
    assert "store.ca: Cannot read /none/ca.pem" in problem
    monkeypatch.setattr(
        "everstep.elastic.store.private_etcd.importlib.util.find_spec", lambda _name: None
    )
    monkeypatch.setenv("PATH", "")
    problems = missing(job(tmp_path / "run", "store.kind=etcd"))
    assert any(
        "Install one with: python -m pip install 'everstep[etcd]'" in each for each in problems
    )


def test_the_save_directory_is_tried(tmp_path: Path) -> None:
    def problems(save: str, run_dir: Path = tmp_path / "run") -> list[str]:
        return missing(job(run_dir, f"checkpoint.location={save}", "checkpoint.every_steps=5"))

    (tmp_path / "file").touch()
    for save, why in (
        (f"{tmp_path}/file/ckpt", f"Nothing can be written to {tmp_path}/file (Not a directory)"),
        (f"{tmp_path}/new/../file/ckpt", f"Nothing can be written to {tmp_path}/file"),
        ("s3://bucket/ckpt", "Give object storage as msc://PROFILE/PATH"),
    ):
        (problem,) = problems(save)
        assert problem.startswith(f"--save {save}: {why}")
    assert problems(f"{tmp_path}/ckpt") == []
    (problem,) = problems("/proc/ckpt", Path("/proc/run"))
    assert problem.startswith("--run-dir")
    assert [each.name for each in tmp_path.iterdir()] == ["file"]


def test_a_kernel_without_pidfd_open_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unknown(_pid: int) -> int:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(os, "pidfd_open", unknown, raising=False)
    (problem,) = missing(job(tmp_path))
    assert "pidfd_open. Use Linux 5.3 or newer" in problem


def test_a_torch_that_is_too_old_is_refused_before_the_script_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (info := tmp_path / "torch-2.6.0a0.dist-info").mkdir()
    (info / "METADATA").write_text("Name: torch\nVersion: 2.6.0a0\n")
    (tmp_path / "train.py").write_text("raise ImportError")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    words = "everstep needs torch 2.7 or newer, and this environment has 2.6.0a0"
    result = CliRunner().invoke(app, ["megatron", "--nproc-per-node", "1", "train.py"])
    assert result.exit_code == 2 and words in result.output
    assert words in missing(node(tmp_path / "run"))[0]
