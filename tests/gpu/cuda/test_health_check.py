"""`everstep health check` on emulated GPUs: beside a job, and on three nodes as under srun."""

import io
import json
import os
import signal
import sys
from contextlib import ExitStack, contextmanager, redirect_stdout
from unittest.mock import patch

import pytest

from everstep.elastic.store.etcd_members import reserved_port
from everstep.trainer.burn_in import command
from everstep.trainer.tools.emulator import hardware
from tests.e2e.torchrun.jobs import until
from tests.emulator.environment import emulated_gpus
from tests.emulator.forking import call
from tests.support.launcher import launch

NVIDIA_SMI = """#!/bin/sh
case "$1 $2" in
    *0" --query-compute-apps=pid") echo 4711 ;;
    *1" --query-gpu=memory.used") echo 70000 ;;
    *" --query-gpu=memory.used") echo 4 ;;
esac
"""
IMPATIENT = (
    "from everstep.trainer.operations import network_check; network_check.PAIR_SECONDS = 20; "
    "from everstep.trainer.cli.main import main; main()"
)


def check_gpus():
    sys.argv[1:] = ["quick"]
    with redirect_stdout(io.StringIO()) as output:
        command.main()
    return [json.loads(line) for line in output.getvalue().splitlines()[1:]]


def test_only_the_idle_gpu_is_opened(tmp_path, monkeypatch):
    """The emulator would report a context on a second GPU."""
    (tmp_path / "nvidia-smi").write_text(NVIDIA_SMI)
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    found = call(check_gpus, gpus=3)
    assert {it["device"] for it in found if it["outcome"] == "well"} == {"cuda:2"}
    assert {it["device"]: it["detail"] for it in found if it["check"] == "idle"} == {
        "cuda:0": "in use by process 4711",
        "cuda:1": "in use, with 70000 MiB taken",
    }


@contextmanager
def checking_network(folder, symptom, python=("-m", "everstep")):
    """Yield the commands of three nodes with two GPUs. The link of the second is broken."""
    hardware.Hardware(folder, "gpu1").break_link([0, 1], symptom)
    words = "health", "check", "--network", "--json", f"--port={reserved_port('127.0.0.1')}"
    # A real nvidia-smi would not know the emulated GPUs.
    (folder / "nvidia-smi").symlink_to("/bin/true")
    step = {
        "PATH": f"{folder}:{os.environ['PATH']}",
        hardware.FOLDER: str(folder),
        "MASTER_ADDR": "127.0.0.1",
        "SLURM_JOB_ID": "1",
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_NUM_NODES": "3",
        "SLURM_STEP_NODELIST": "gpu[0-2]",
        "SLURM_LAUNCH_NODE_IPADDR": "127.0.0.1",
        "SLURM_LOCALID": "0",
    }
    with emulated_gpus(2), ExitStack() as held:
        nodes = []
        for node in range(3):
            with patch.dict(os.environ, step, SLURM_NODEID=str(node), SLURMD_NODENAME=f"gpu{node}"):
                nodes.append(held.enter_context(launch(words, (sys.executable, *python))))
        yield nodes
        until(lambda: not any(it.left_over() for it in nodes))


def check_second_is_named(nodes, reason):
    output = nodes[0].output.read()
    assert [it.process.wait() for it in nodes] == [2, 0, 0], output
    found = json.loads(output.splitlines()[-1])["findings"]
    outcomes = {it["device"]: it["outcome"] for it in found}
    assert outcomes == {"gpu0": "well", "gpu1": "wrong", "gpu2": "well"}, output
    assert reason in found[-1]["detail"]


@pytest.mark.chaos
def test_a_host_that_cannot_connect_is_named(tmp_path):
    with checking_network(tmp_path, "error") as nodes:
        check_second_is_named(nodes, "ibv_modify_qp")


@pytest.mark.chaos
def test_a_host_whose_link_hangs_is_named(tmp_path):
    with checking_network(tmp_path, "hang", ("-c", IMPATIENT)) as nodes:
        check_second_is_named(nodes, "did not finish within 20")


@pytest.mark.chaos
def test_ctrl_c_ends_a_check_that_hangs(tmp_path):
    with checking_network(tmp_path, "hang") as (first, partner, waiting):
        first.wait_for_line("Round 1")
        # The fork server, and a rank for each GPU.
        until(lambda: len(first.descendants()) >= 3)
        for node in first, partner:
            node.process.send_signal(signal.SIGINT)
            assert "Traceback" not in node.output.read()
            assert node.process.wait() == 130
        assert "Check that it still runs on the first node" in waiting.output.read()
