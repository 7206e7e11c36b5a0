"""What rank 0 leaves for the processes that warm up without the script."""

import os
import signal
from argparse import Namespace
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from everstep.trainer.base.assignment import WarmUp
from everstep.trainer.config.script import ScriptConfig
from everstep.trainer.features.warm_up import recipe, record, run
from everstep.trainer.features.warm_up.recipe import pickled, unpickled
from everstep.trainer.features.warm_up.record import Record


@dataclass
class OwnSettings:
    def __reduce__(self):
        raise AssertionError("The user's code has run.")


def own_function():
    pass


def test_megatrons_kinds_of_settings_come_back_equal():
    flags = Namespace(
        sizes=[1, (2.5, None)],
        dtype=torch.bfloat16,
        activation=torch.nn.functional.gelu,
        layer=torch.nn.Linear,
        exit_signal=signal.SIGTERM,
        folder=Path("data"),
        aliases=defaultdict(set, a={"b"}),
        moe_token_dispatcher_type="alltoall",
    )
    assert unpickled(pickled(flags)) == flags
    init = unpickled(pickled(partial(torch.nn.init.normal_, std=0.5)))
    assert (init.func, init.keywords) == (torch.nn.init.normal_, {"std": 0.5})


@pytest.mark.parametrize(
    "value",
    [OwnSettings(), OwnSettings, own_function, partial(own_function), lambda: 0, torch.ones(1)],
)
def test_anything_else_is_left_out(value):
    flags = Namespace(own=value, hooks=[value, torch.relu])
    assert unpickled(pickled(flags)) == Namespace(own=None, hooks=[torch.relu])


def test_secrets_are_left_out_wherever_they_stand(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hidden-one")
    flags = Namespace(
        model="org/model?hidden-one",
        logger=Namespace(wandb_api_key="hidden-two", project="llama"),
        data=["s3://user:hidden-three@bucket"],
    )
    assert b"hidden" not in pickled(flags)
    assert unpickled(pickled(flags)).logger == Namespace(wandb_api_key=None, project="llama")


@pytest.mark.parametrize(
    "value",
    [
        b"hidden-one",
        {"hidden-one"},
        Path("/data/hidden-one/train"),
        Path("s3://user:hidden@bucket/train"),
        {"credentials": {"user": "hidden", "region": ["hidden"]}},
        {"auth": Namespace(value="hidden")},
        {"api_keys": frozenset({"hidden"})},
        {"password": b"hidden"},
        {"secret": Path("hidden/place")},
        {"token": "hidde"},
        defaultdict(list, api_key=["hidde"]),
        partial(torch.relu, password="hidde"),
        ["copy of hidden-two", Namespace(api_key="hidden-two")],
    ],
)
def test_secrets_are_left_out_whatever_holds_them(monkeypatch, value):
    monkeypatch.setenv("HF_TOKEN", "hidden-one")
    content = pickled(Namespace(own=value, linear_num_key_heads=4))
    assert b"hidde" not in content
    assert unpickled(content).linear_num_key_heads == 4


def test_only_the_same_start_and_command_accept_a_record(tmp_path, monkeypatch):
    monkeypatch.setattr(record, "WAIT_SECONDS", 0)
    own, other = (Record(tmp_path / record.FILE, key) for key in (b"own", b"other"))
    assert own.await_content() == b""
    own.write_soon(b"flags", replaces=True).result()
    assert (own.await_content(), other.await_content()) == (b"flags", b"")
    own.path.write_bytes(own.path.read_bytes() + b"!")
    assert own.read() == b""


def order_in(logs, token="own", arguments=(), changed_files=b""):
    spec = Namespace(token=token, error_file=logs / "worker.error")
    config = Namespace(script=ScriptConfig(path="train.py", arguments=arguments))
    return WarmUp(spec, config, changed_files)


def test_a_warm_up_unpickles_no_altered_unsigned_or_other_jobs_file(tmp_path, monkeypatch):
    load = Mock(wraps=unpickled)
    monkeypatch.setattr(recipe, "unpickled", load)
    monkeypatch.setattr(record, "WAIT_SECONDS", 0)
    path = tmp_path / record.FILE
    content = pickled("rank 0's reason")

    def file_of(**differences):
        Record.of(order_in(tmp_path, **differences)).write_soon(content, replaces=True).result()
        return path.read_bytes()

    def warm_up_with(file):
        path.write_bytes(file)
        return run.warm_up_model(order_in(tmp_path), gpu=0, run_alone=Mock(), data=Mock())

    for file in (
        file_of().replace(b"reason", b"poison"),
        file_of()[:-1],
        content,
        bytes(32) + content,
        file_of(token="other"),
        file_of(token=""),
        file_of(arguments=("--lr", "1")),
        file_of(changed_files=b"an update"),
    ):
        assert "lacks this start's flags" in warm_up_with(file)
    load.assert_not_called()
    assert warm_up_with(file_of()) == "rank 0's reason"
    load.assert_called_once_with(content)


def test_only_the_jobs_user_can_read_a_record(tmp_path):
    own = Record(tmp_path / record.FILE, b"own")
    before = os.umask(0)
    try:
        own.write_soon(b"flags", replaces=True).result()
    finally:
        os.umask(before)
    assert own.path.stat().st_mode & 0o777 == 0o600


def test_a_smaller_job_writes_its_record_only_if_there_is_none(tmp_path):
    own = Record(tmp_path / record.FILE, b"own")
    for content, replaces, kept in (b"1", False, b"1"), (b"2", True, b"2"), (b"3", False, b"2"):
        own.write_soon(content, replaces=replaces).result()
        assert own.read() == kept
