"""A TP group that loses a GPU stays inside one NVLink domain, and ends on stock Megatron's bits."""

import os
from functools import partial

import pytest
from typer.testing import CliRunner

from benchmarks.lib import fake_nvml
from everstep.trainer.cli.main import app
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.mock_host import use_fake_driver

pytestmark = pytest.mark.chaos

FLAGS = SMALL, TUNED, "--tensor-model-parallel-size 2 --sequence-parallel"
ENGINE = {"transformer_engine": True}


def note_variables(folder):
    """A patch: each rank writes where torchrun's variables say that it is."""
    from everstep.trainer.base import variables

    set_variables = variables.set_variables

    def noting(assignment, local_rank):
        set_variables(assignment, local_rank)
        names = "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"
        (folder / f"rank{os.environ['RANK']}").write_text(" ".join(map(os.getenv, names)))

    variables.set_variables = noting


def last_gpus(job):
    slots = {name: it for plan in job.entries("plan") for name, it in plan["slots"].items()}
    return [member.partition("#")[0] for _, member in sorted(slots.items())]


def test_a_spare_node_takes_the_whole_tp_group(stock, tmp_path):
    faults, patches = [kill(4, "backward")], [partial(note_variables, tmp_path)]
    job = run_job(tmp_path, *FLAGS, nodes=2, spares=2, faults=faults, patches=patches, **ENGINE)

    check_same_bits(job, stock(*FLAGS, ranks=2, **ENGINE))
    assert last_gpus(job) == ["node1/0", "node1/1"]
    # Both nodes are on this host, so the second has its GPUs 2 and 3.
    assert [(tmp_path / f"rank{n}").read_text() for n in (0, 1)] == ["2 2 0 1", "3 2 0 1"]


def test_a_tp_group_takes_the_spare_of_its_rack_and_then_moves_to_another_rack(stock, tmp_path):
    pytest.importorskip("pynvml")
    cliques = [1, 1, 2, 2, 1]
    answers = {f"fabric.{gpu}": f"7 {clique} 3 0" for gpu, clique in enumerate(cliques)}
    driver = fake_nvml.FakeDriver(tmp_path / "driver", {"count": 5, "emulated": 1, **answers})
    job = run_job(
        tmp_path,
        *FLAGS,
        gpus=1,
        nodes=5,
        spares=3,
        faults=[kill(2, "backward"), kill(4, "backward", slot=1)],
        patches=[partial(use_fake_driver, fake_nvml.build(tmp_path), driver.script)],
        **ENGINE,
    )

    check_same_bits(job, stock(*FLAGS, ranks=2, **ENGINE))
    assert job.entries("plan")[1]["slots"]["replica 0 slot 0"].startswith("node4/0")
    assert last_gpus(job) == ["node2/0", "node3/0"]
    status = CliRunner().invoke(app, ["status", "--verbose", str(job.run.directory)]).output
    assert "1 of 3 nodes, 1 of 2 nodes" in status, status
