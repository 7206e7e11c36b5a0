"""With Transformer Engine, the GPU check computes in FP8 in its FP8 check, and only there."""

import os
from types import SimpleNamespace

import pytest

from everstep.trainer.own_loop.gpu_check import precisions
from everstep.trainer.selftest.commands import RunError
from everstep.trainer.selftest.gpu_check.session import RowVerdict
from everstep.trainer.selftest.ranks import run_forked
from tests.emulator.environment import emulated_gpus
from tests.support.forked import server

pytestmark = pytest.mark.chaos

IN_FP8 = "A layer of Transformer Engine was about to compute in FP8."


def rank_that_refuses_fp8(connection, rank, size, address, environment, main, *args):
    from transformer_engine.pytorch import quantization
    from transformer_engine.pytorch.module.base import TransformerEngineBaseModule

    initialize, layers = TransformerEngineBaseModule.init_fp8_metadata, []

    def checked(layer, *args, **kwargs):
        assert not quantization.FP8GlobalStateManager.is_fp8_enabled(), IN_FP8
        layers.append(layer)
        initialize(layer, *args, **kwargs)

    def give(connection, result, give=precisions.give):
        assert layers, "No layer of Transformer Engine ran."
        give(connection, result)

    os.environ.update(environment)
    TransformerEngineBaseModule.init_fp8_metadata, precisions.give = checked, give
    main(connection, rank, size, address, *args)


def rows_of_check(folder, **kind):
    def ranks(name, main, size, *args):
        args = dict(os.environ), main, *args
        return run_forked(server(), rank_that_refuses_fp8, size, folder, *args)

    machine = SimpleNamespace(has_fp8=True, is_emulated=False)
    with emulated_gpus(1, transformer_engine=True):
        return list(precisions.uneven(SimpleNamespace(machine=machine, ranks=ranks), **kind))


def test_the_fast_paths_compute_in_bfloat16(tmp_path):
    rows = rows_of_check(tmp_path, fp8=False, fast=True)
    assert [row.verdict for row in rows] == [RowVerdict.HOLDS] * 4, rows


def test_the_fp8_check_computes_in_fp8(tmp_path):
    with pytest.raises(RunError, match=IN_FP8):
        rows_of_check(tmp_path, fp8=True)
