"""The surroundings in which a worker runs a command, and the reasons for which one fails."""

import os
import re
import signal
import subprocess
import sys
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from torch.distributed import run as torchrun

from everstep.health.events import DeviceId
from everstep.trainer.base import variables
from everstep.trainer.worker.command import _show_own_gpus
from everstep.trainer.worker.command_exits import (
    Cause,
    cause_of,
    fatal_network_error,
    saved_before_early_exit,
    status_behind_shell,
)
from everstep.trainer.worker.numa import cpus_near

REMOTE = "remote process exited or there was a network error"
WATCHDOG = "  what():  [PG ID 0] Process group watchdog thread terminated with exception:"


def test_a_rank_has_the_variables_that_torchrun_documents():
    documented = set(re.findall(r"^\d+\. +``([A-Z_]+)`` +- ", torchrun.__doc__, re.M))
    given = variables.of_rank(
        rank=2,
        node=5,
        nodes=[7, 7, 5],
        local_rank=0,
        address="::1:80",
        job="a",
        restarts=0,
        most_restarts=9,
    )
    assert documented - given.keys() == {"PYTHON_EXEC"}  # The user sets this one.
    assert (given["GROUP_RANK"], given["LOCAL_WORLD_SIZE"], given["MASTER_ADDR"]) == (
        "1",
        "1",
        "::1",
    )


def test_a_new_interpreter_reaches_the_script_without_torch_or_numpy():
    program = "import sys, everstep.trainer.worker.standby; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"torch", "numpy", "megatron"}.intersection(loaded)


@pytest.mark.parametrize(
    ("code", "line", "cause"),
    [
        (1, "[rank1]: KeyError: 'tokens'", Cause.SCRIPT),
        (2, "train.py: error: unrecognized arguments", Cause.SCRIPT),
        (1, "torch.distributed.DistBackendError: NCCL error, invalid usage", Cause.SCRIPT),
        (1, "[rank0]: RuntimeError: [gloo/pair.cc:5] Connection closed by peer", Cause.PEER),
        (1, "[rank0]: ncclRemoteError: A call failed", Cause.PEER),
        (-6, f"{WATCHDOG} Watchdog caught collective operation timeout", Cause.PEER),
        (-6, f"  what():  NCCL Error 6: {REMOTE}", Cause.PEER),
        (-6, "  what():  NCCL Error 4: invalid argument", Cause.SIGNAL),
        (1, f"RuntimeError: NCCL Send failed: {REMOTE}", Cause.PEER),
        (
            -6,
            f"[TC] Aborting process on rank 1 due to error - nccl hit async error: {REMOTE}",
            Cause.PEER,
        ),
        (134, f"{WATCHDOG} CUDA error: uncorrectable ECC error", Cause.DEVICE),
        (1, "torch.AcceleratorError: CUDA error: unspecified launch failure", Cause.DEVICE),
        (137, "ValueError: an old one, which the script handled", Cause.SIGNAL),
        (-11, "step 5", Cause.SIGNAL),
    ],
)
def test_the_cause_of_a_failure_is_found_in_the_output(code, line, cause):
    output = ["step 4", line, "[W101] Warning: destroy_process_group() was not called", ""]
    assert cause_of(status_behind_shell(code), output)[0] is cause


@pytest.mark.parametrize(
    ("used", "before", "after"),
    [([0, 1], None, None), ([2, 1], None, "2,1"), ([2, 1], "4,5,7", "7,5"), ([2, 1], "", "")],
)
def test_a_spare_gets_the_number_of_the_gpu_that_it_replaces(used, before, after):
    world = [Mock(device=DeviceId(0, index)) for index in used]
    environment = {} if before is None else {"CUDA_VISIBLE_DEVICES": before}
    with patch.dict(os.environ, environment, clear=True):
        assert _show_own_gpus(on_nodes_of_three(world, 0), used[0]) == 0
        assert os.environ.get("CUDA_VISIBLE_DEVICES") == after


def test_a_lost_last_gpu_is_hidden_from_a_rank_whose_number_would_pick_it():
    world = [Mock(device=DeviceId(node, index)) for node in (0, 1) for index in (0, 1)]
    with patch.dict(os.environ, clear=True):
        assert _show_own_gpus(on_nodes_of_three(world, 2), 0) == 0
        assert os.environ["CUDA_VISIBLE_DEVICES"] == "0,1"


def on_nodes_of_three(world, rank):
    config = Mock(cluster=Mock(devices_per_node=3))
    return SimpleNamespace(world=world, spec=Mock(member=world[rank]), config=config)


def test_numa_binding_takes_torchs_cpus_or_warns(monkeypatch, capsys):
    binding, allowed = pytest.importorskip("torch.numa.binding"), os.sched_getaffinity(0)
    near = Mock(side_effect=[{min(allowed)}, OSError("no NUMA node")])
    monkeypatch.setattr(binding, "_node_get_logical_cpus_to_bind_to", near)
    assert cpus_near(3, "node") == {min(allowed)}
    assert [*near.call_args.kwargs.values()] == [3]
    assert cpus_near(3, "node") == allowed
    assert "no NUMA node" in capsys.readouterr().err


def test_only_an_uncaught_network_error_excuses_an_abort():
    error = f"NCCL Error 6: {REMOTE}"
    excuse = partial(fatal_network_error, -signal.SIGABRT)
    assert excuse([f"  what():  {error}", "Fatal Python error: Aborted"]) == error
    assert not excuse([f"RuntimeError: {error}", "free(): invalid pointer"])
    assert not excuse([f"{WATCHDOG} ncclInternalError"])


def test_only_the_split_of_another_ranks_group_excuses_a_segfault(tmp_path):
    (source := tmp_path / "c10d.py").write_text("world.perform_nocolor_split(gpu)\nconnect()\n")
    split, other = (f'  File "{source}", line {number} in new_group' for number in (1, 2))
    excuse = partial(fatal_network_error, -signal.SIGSEGV)
    assert "ncclCommSplit" in excuse(["Thread 0x1:", other, "Current thread 0x2:", split])
    assert not excuse(["Thread 0x1:", split, "Current thread 0x2:", other])
    assert not excuse([f"  what():  NCCL Error 6: {REMOTE}"])


@pytest.mark.parametrize(("status", "prefix"), [(1, "[rank1]: RuntimeError:"), (-6, WATCHDOG)])
def test_cuda_error_226_counts_as_a_lost_peer(status, prefix):
    error = "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"
    later = "RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED"
    output = [f"{prefix} {error}", later]
    assert cause_of(status, output)[0] is Cause.PEER
    assert error in fatal_network_error(status, output)
    assert not fatal_network_error(status, [f"Set this to avoid {error}", later])


SAVED_40 = "  successfully saved checkpoint from iteration      40 to out"
AT_40 = "[exiting program at iteration 40] datetime: 2027-01-05"
OUT_OF_TIME = "[exiting program after 230.4 minutes] datetime: 2027-01-05"
DONE = "[after training is done] datetime: 2027-01-05"


@pytest.mark.parametrize(
    ("output", "arguments", "saved"),
    [
        ([SAVED_40, OUT_OF_TIME, "a warning"], "--train-iters 400", 40),
        ([AT_40, SAVED_40], "--recipe big", 40),
        ([AT_40], "--train-iters 400", 0),
        ([SAVED_40, AT_40], "--train-iters 40", None),
        ([SAVED_40, OUT_OF_TIME], "train.train_iters=40", None),
        ([SAVED_40, "The loss is low enough."], "--train-iters 400 --exit-interval 40", None),
        ([SAVED_40, AT_40, DONE], "", None),
        ([DONE, SAVED_40, AT_40], "", 40),
    ],
)
def test_only_an_exit_of_megatrons_before_the_last_iteration_is_early(output, arguments, saved):
    assert saved_before_early_exit(output, arguments.split()) == saved
