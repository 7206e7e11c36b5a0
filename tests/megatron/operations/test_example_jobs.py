"""The job files in configs/ have what a dry run derives from their flags."""

import pytest

from benchmarks.lib.common import ROOT
from everstep.trainer.config.file import load
from tests.megatron.support.commands import run

SCRIPT = ROOT / "trainer/tools/selftest/demo/example/pretrain.py"
"""It takes the flags of Megatron-LM's pretrain_gpt.py."""


@pytest.mark.chaos
@pytest.mark.parametrize(
    "name", ["llama-3.1-8b", "llama-3.1-70b", "llama-3.1-405b", "mixtral-8x7b", "deepseek-v3"]
)
def test_example_job_agrees_with_its_flags(name, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    example = load(ROOT / f"configs/{name}.yaml")
    cluster = example.cluster
    size = f"--nnodes={cluster.nodes}", f"--nproc-per-node={cluster.devices_per_node}"
    spares = f"--set=cluster.spare_devices={cluster.spare_devices}"
    # Megatron-LM pads the vocabulary before the dry run reads it, and megatron-core 0.21 does not.
    padded = f"--padded-vocab-size={example.megatron.guests.model.vocabulary}"
    command = SCRIPT, *example.script.arguments, padded

    said = run("everstep", "megatron", "--dry-run", *size, spares, *command)

    (tmp_path / "job.yaml").write_text(said[said.index("\njob: ") :])
    derived = load(tmp_path / "job.yaml")
    assert example.parallel == derived.parallel
    assert example.megatron.model_dump() == derived.megatron.model_dump()
    assert example.train == derived.train
    assert example.checkpoint.every_steps == derived.checkpoint.every_steps
