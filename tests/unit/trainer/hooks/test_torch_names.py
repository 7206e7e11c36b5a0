"""A torch that lacks a private name costs only what uses that name."""

import ast
import re
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.adapter import features
from everstep.trainer.base import host_copies
from everstep.trainer.features.in_place.communicators import backends, c10d
from everstep.trainer.hooks import names, torch_names
from everstep.trainer.script.libraries import WORKER_FOLDERS

DECLARED = {name: it for name, it in vars(torch_names).items() if name.startswith("FOR_")}
PRIVATE = re.compile(r"(_?torch|dist|distributed_c10d|cuda)(\.\w+)*\._(?!_)\w+")
WITH_A_FALLBACK = {
    *("_C", "_cuda_getCurrentStream", "_cuda_getDevice", "_distributed_c10d"),
    *("_create_nccl2_process_group", "_nccl2_device"),
}


@pytest.fixture(autouse=True)
def _fresh_answers():
    names._missing.cache_clear()
    yield
    names._missing.cache_clear()


@pytest.mark.parametrize("purpose", sorted(DECLARED.keys() - {"FOR_KEEPING_NCCL2"}))
def test_the_installed_torch_has_the_names(purpose):
    assert torch_names.lacking(DECLARED[purpose]) == ""


def test_the_private_names_of_torchs_modules_are_declared():
    used = set()
    trainer = Path(names.__file__).parents[1]
    for file in (file for it in WORKER_FOLDERS for file in (trainer / it).rglob("*.py")):
        tree = ast.parse(file.read_text())
        for node in ast.walk(tree) if file.parent.name not in ("warm_up", "gpu_usage") else ():
            if isinstance(node, ast.ImportFrom) and node.module.startswith("torch"):
                private = {it.name for it in node.names if it.name.startswith("_")}
                assert not (private and node in tree.body), f"{file} imports before the check"
                used |= private
            elif isinstance(node, ast.Attribute) and PRIVATE.fullmatch(ast.unparse(node)):
                used.add(node.attr)
    assert used - {*re.findall(r"\w+", str(DECLARED))} == WITH_A_FALLBACK


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("torch.distributed.ProcessGroup.abort", c10d.what_torch_lacks),
        ("torch.overrides._get_current_function_mode_stack", c10d.what_torch_lacks),
        ("torch._foreach_copy_", lambda: features.why_no_snapshots(Namespace(), has_fsdp=False)),
        ("torch.cuda._maybe_exchange_device", features.steps.STEPS.why_off),
    ],
)
def test_a_name_that_torch_lacks_is_reported(monkeypatch, name, why):
    monkeypatch.delattr(name)
    assert why().startswith(f"torch {torch.__version__} lacks {name}")
    assert "Megatron" not in why()


def test_groups_are_not_intercepted_behind_a_wrapper_without_a_signature(monkeypatch):
    assert c10d.what_torch_lacks() == ""
    monkeypatch.setattr(dist.distributed_c10d, "_new_process_group_helper", lambda *_: None)
    assert c10d.what_torch_lacks().startswith("a wrapper hides")


def test_nccl2_may_be_eager_without_an_option_to_be_lazy(monkeypatch):
    monkeypatch.setattr(backends, "_NCCL2_IS_EAGER", True)
    assert backends.Request(None, 0, SimpleNamespace(), True, pytest.fail).is_eager
    assert not backends.Request(
        None, 0, SimpleNamespace(lazy_init=True), True, pytest.fail
    ).is_eager


def test_an_nccl2_without_its_helpers_is_left_to_torch(monkeypatch):
    module = dist.distributed_c10d
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(module, "_create_nccl2_process_group", pytest.fail, raising=False)
    monkeypatch.setitem(dist.Backend._plugins, "NCCL", SimpleNamespace(creator_fn=pytest.fail))
    monkeypatch.delattr(dist.Backend, "_ensure_backend_registered", raising=False)
    monkeypatch.delattr(module, "_nccl2_options", raising=False)
    assert backends.why_not_kept({"backend": "nccl"}).endswith("._nccl2_options")


def test_the_current_stream_is_found_without_the_shortcut(monkeypatch):
    monkeypatch.delattr(torch._C, "_cuda_getCurrentStream", raising=False)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: "stream")
    assert host_copies.current_stream() == "stream"
