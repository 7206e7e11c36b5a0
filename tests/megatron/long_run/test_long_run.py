"""Megatron-LM's pretrain_gpt.py trains on three nodes through half an hour of faults.

MEGATRON_LM names a checkout with compiled dataset helpers. Without one, a similar script runs on
the installed Megatron. EVERSTEP_SEED chooses the order and the details of the faults. For a short
run, EVERSTEP_TROUBLES lists functions of troubles.py, such as `full_disk,terminated`.
"""

import os
import random
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import pytest
import torch

from everstep.trainer.tools.data.token_file import write_index
from tests.emulator import ROOT
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import words
from tests.gpu.stock_megatron.results import saved_tensors
from tests.harm.oracle import no_harm
from tests.megatron.long_run import troubles
from tests.megatron.long_run.cluster import PATIENCE_SECONDS, Cluster
from tests.megatron.support.nodes import environment

__all__ = ["environment"]

SECONDS, STEP_SECONDS, STEPS_PER_FAULT = 1800, 3, 30
FLAGS = """--transformer-impl transformer_engine --spec troubled_layers layer --global-batch-size 4
--tokenizer-type NullTokenizer --vocab-size 256 --split 1,0,0 --data-cache-path indexes
--lr 0.001 --eval-iters 0 --eval-interval 10000 --save saved --load saved"""
ROUTINE = "phase_done", "running", "workers_ready", "fork_server_ready", "device_speeds"


@pytest.mark.chaos
@pytest.mark.usefixtures("environment")
def test_job_ends_on_stock_weights_after_faults_of_every_kind(tmp_path, monkeypatch, capsys):
    rng = random.Random(seed := int(os.environ.get("EVERSTEP_SEED", "0")))
    names = os.environ.get("EVERSTEP_TROUBLES", "").replace(",", " ").split()
    faults = [getattr(troubles, name) for name in names]
    faults = faults or rng.sample(troubles.ALL, len(troubles.ALL))
    steps = STEPS_PER_FAULT * (len(faults) + 1)
    command = [*prepare(tmp_path, monkeypatch), "--train-iters", str(steps)]
    saves = words("--save-interval 10 --save-retain-interval 100")
    run_torchrun(tmp_path / "stock", [*command, "--save-interval", str(steps)])

    cluster = Cluster(tmp_path, command + saves)
    with capsys.disabled(), no_harm(tmp_path, cluster.job.run_dir, *command, *saves), cluster:
        cluster.say(f"{command[0]} trains for {steps} steps in {tmp_path}, with seed {seed}.")
        cluster.cue("step_seconds", STEP_SECONDS)
        cluster.start()
        cluster.recovers()
        for number, fault in enumerate(faults, start=1):
            cluster.mark()
            cluster.say(f"Fault {number} of {len(faults)}: {fault.__name__}")
            fault(cluster, rng)
            cluster.recovers()
            events = Counter(e["event"] for e in cluster.news() if e["event"] not in ROUTINE)
            cluster.say(f"  No step was lost. Journal: {dict(events)}")
        cluster.wait(lambda: bool(names), SECONDS - cluster.seconds)
        cluster.cue("step_seconds", 0)
        assert cluster.ends() == [0, 0, 0], cluster.job.logs()

        ours, stock = (saved_tensors(tmp_path / each, steps) for each in ("saved", "stock/saved"))
        assert ours.keys() == stock.keys() and any("exp_avg" in name for name in stock)
        assert not [name for name in stock if not torch.equal(ours[name], stock[name])]
        lines = cluster.job.steps()
        logged = [line["step"] for line in lines]
        assert logged == sorted({*logged}) and logged[-1] == steps - 1
        cluster.say(
            f"All {len(stock)} tensors of the weights and the optimizer are equal. The loss went "
            f"from {lines[0]['loss']:.3f} to {lines[-1]['loss']:.3f} in {len(lines)} logged steps."
        )


def prepare(folder, monkeypatch):
    """Index the text of Python's language reference as bytes, and return the script's command."""
    documents = [text.encode() for text in topics.values()]
    tokens = np.frombuffer(b"".join(documents), np.uint8).astype(np.uint16)
    tokens.tofile(folder / "text.bin")
    with (folder / "text.idx").open("wb") as file:
        write_index(file, tokens.dtype, [np.array([*map(len, documents)], np.int32)])
    script = ROOT / "tests/gpu/stock_megatron/pretrain_plain.py"
    if checkout := os.environ.get("MEGATRON_LM"):
        script = Path(checkout, "pretrain_gpt.py").resolve()
    (code := folder / "code").mkdir()
    shutil.copy(Path(__file__).with_name("troubled_layers.py"), code)
    monkeypatch.setenv("PYTHONPATH", str(code), prepend=os.pathsep)
    for name, value in variables(1, transformer_engine=True).items():
        monkeypatch.setenv(name, value)
    # Stock Megatron always runs make for its dataset helpers, and its wheel has no Makefile.
    (code / "make").symlink_to(shutil.which("true"))
    monkeypatch.setenv("PATH", str(code), prepend=os.pathsep)
    monkeypatch.chdir(folder)
    return [str(script), *words(SMALL, TUNED, FLAGS), "--data-path", str(folder / "text")]


def run_torchrun(folder, command):
    folder.mkdir()
    torchrun = words("-m torch.distributed.run --standalone --nproc-per-node 2")
    with (log := folder / "output").open("w") as output:
        code = subprocess.call(
            [sys.executable, *torchrun, *command],
            cwd=folder,
            env=os.environ | variables(2, transformer_engine=True),
            stdout=output,
            stderr=output,
            timeout=2 * PATIENCE_SECONDS,
        )
    assert code == 0, log.read_text()[-4000:]
