"""Jobs whose code is edited while they run, in each way in which processes are started."""

import asyncio
import os
import shutil
import signal
import zipfile
from contextlib import ExitStack, chdir
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml

from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.scripts.command import kill, run_script
from tests.e2e.torchrun.jobs import SECONDS, Job, until
from tests.support.forked import run_everstep
from tests.support.launcher import EVERSTEP, launch

SCRIPT = """
import os
from pathlib import Path

import torch
from megatron.core.transformer import TransformerConfig

import everstep

VERSION = 1


def model():
    return TransformerConfig(
        num_layers=1, hidden_size=16, num_attention_heads=2, hidden_dropout=0, attention_dropout=0
    )


def data():
    return [torch.arange(first, first + 9) % 50 for first in range(100)]


def loss(model, batch):
    import lazy
    import megatron.core

    seen = {"script": VERSION, "lazy": lazy.VERSION}
    seen["megatron"] = getattr(megatron.core, "CHECKOUT_VERSION", 1)
    losses = model(batch[:, :-1], labels=batch[:, 1:])
    return losses.sum(), losses.numel(), {name: (value, 1) for name, value in seen.items()}


def on_step(figures):
    if figures["step"] == 1 and "EDITS_ITSELF" in os.environ:
        for path in Path(__file__).parent.glob("*.py"):
            path.write_text(path.read_text().replace("\\nVERSION = 1\\n", "\\nVERSION = 20\\n"))


train = {"steps": 6, "decay_steps": 6, "global_batch_size": 2, "micro_batch_size": 1}
job = {
    "parallel": {"tensor": 1, "replicas": 1},
    "model": {"vocab_size": 50, "check": False},
    "train": train | {"seq_length": 8},
}
everstep.train(model=model, data=data, loss=loss, config=job, on_step=on_step)
"""
PROVIDER = """
from megatron.core.transformer import TransformerConfig


def model():
    from sizes import HIDDEN

    return TransformerConfig(
        num_layers=1, hidden_size=HIDDEN, num_attention_heads=2, hidden_dropout=0,
        attention_dropout=0,
    )
"""


@pytest.fixture
def script(tmp_path):
    (folder := tmp_path / "code").mkdir()
    (folder / "lazy.py").write_text("\nVERSION = 1\n")
    (folder / "unrelated.py").write_text("\nVERSION = 1\n")
    (folder / "train.py").write_text(SCRIPT)
    return folder / "train.py"


def versions(steps):
    return {value for step in steps for value in dict(step["metrics"]).values()}


def script_job(tmp_path, script, replicas, /, **sections):
    """A job file for the script, with one worker on each node, that trains until it is ended."""
    settings = {
        "script": {"path": str(script)},
        "model": {"provider": "__main__:model", "vocab_size": 50, "check": False},
        "data": {"kind": "script"},
        "cluster": {"nodes": replicas, "devices_per_node": 1},
        "parallel": {"tensor": 1, "replicas": replicas},
        "train": {"steps": 10**6, "global_batch_size": 6, "micro_batch_size": 1, "seq_length": 8},
        "health": {"agent_timeout_seconds": 10, "heartbeat_timeout_seconds": 60},
    }
    job = Job(tmp_path)
    job.config.write_text(yaml.safe_dump(settings | sections))
    return job


def test_a_replacement_runs_the_old_code_and_a_resumed_run_the_new(tmp_path, script, monkeypatch):
    monkeypatch.setenv("EDITS_ITSELF", "1")
    fault = kill(4, "forward", 0, 0, heal_at_step=0)
    first = run_script(tmp_path, script, faults=[fault])
    assert first.exit_code == 0 and len(first.summary["failures"]) == 1, first.output
    assert "VERSION = 20\n" in script.read_text() and versions(first.steps) == {1}
    with zipfile.ZipFile(first.directory / "code.zip") as archive:
        assert archive.read(f"files{script}").decode() == SCRIPT

    second = run_script(tmp_path, "--set train.steps=8", script)
    assert second.exit_code == 0, second.output
    assert "The code changed since this run last started: train.py, lazy.py." in second.output
    (restart,) = (entry for entry in second.journal if entry["event"] == "restart")
    assert restart["changed_code"] == ["train.py", "lazy.py"] and restart["format"] == 1
    assert dict(second.steps[-1]["metrics"]) == {"script": 20, "lazy": 20, "megatron": 1}


@pytest.mark.chaos
def test_a_replacement_builds_the_model_of_the_old_provider(tmp_path):
    (tmp_path / "mine.py").write_text(PROVIDER)
    (sizes := tmp_path / "sizes.py").write_text("HIDDEN = 16")
    model = {"provider": "mine:model", "vocab_size": 256, "check": False}
    job = script_job(tmp_path, "", 2, script={}, model=model, data={"kind": "mock"})
    with chdir(tmp_path), launch(["run", *job.words]) as launcher:
        job.trains_on(0, 1)
        sizes.write_text("HIDDEN = 128")
        # The next experiment replaces the job's entry in the cache of measured models.
        assert run_everstep(["plan", str(job.config)], tmp_path / "plan.out")[0] == 0
        os.kill(launcher.worker(1, 0), signal.SIGKILL)
        until(lambda: job.entries("failure"), job.logs)
        job.trains_on(0, 1)
    assert len(job.entries("failure")) == 1


@pytest.mark.chaos
def test_an_agent_that_the_launcher_starts_again_has_the_old_checkout(tmp_path, script):
    installed = Path(find_spec("megatron.core").origin).parent
    checkout = shutil.copytree(installed, script.parent / "megatron/core") / "__init__.py"
    job = script_job(tmp_path, script, 2, store={"kind": "etcd"})
    with launch(["run", *job.words]) as launcher:
        job.trains_on(0, 1)
        checkout.write_text(f"{checkout.read_text()}\nCHECKOUT_VERSION = 20\n")
        script.unlink()
        os.kill(launcher.writer("agent1.log"), signal.SIGKILL)
        until(lambda: job.entries("failure"), job.logs)
        job.trains_on(0, 1)
    assert versions(job.steps()) == {1}
    assert "megatron/core/__init__.py" in job.entries("start")[0]["code"]


@pytest.mark.chaos
def test_an_agent_that_joins_later_gets_the_old_code_or_is_refused(tmp_path, script):
    etcd = PrivateEtcd(tmp_path / "etcd.log")
    job = script_job(tmp_path, script, 2, store={"kind": "etcd", "endpoints": [etcd.endpoint]})
    with ExitStack() as held:
        asyncio.run(etcd.start())
        held.callback(lambda: asyncio.run(etcd.stop()))
        held.enter_context(launch(["controller", *job.words]))
        agents = [held.enter_context(launch(["agent", *job.words, "--node", n])) for n in "01"]
        job.trains_on(0, 1)
        agents[1].process.terminate()
        job.trains_on(0)
        script.with_name("lazy.py").write_text("VERSION = 20")

        alone = ["agent", str(job.config), "--node", "1", "--run-dir", str(tmp_path / "own")]
        refused = held.enter_context(launch(alone))
        assert "has, in lazy.py. Restore what the job started with" in refused.output.read()
        assert refused.process.wait() == 2

        late = held.enter_context(launch(["agent", *job.words, "--node", "1"]))
        late.wait_for_line("lazy.py changed after the job started")
        job.trains_on(0, 1)
    assert versions(job.steps()) == {1} and not job.entries("quarantined")


@pytest.mark.chaos
def test_a_pod_that_is_replaced_in_an_allocation_gets_the_old_code(tmp_path, script):
    job = script_job(tmp_path, script, 2)

    def pod(node):
        variables = f"PET_NNODES=2 PET_NODE_RANK={node} PET_MASTER_ADDR=127.0.0.1".split()
        return launch(["agent", "--torchrun", *job.words], ("env", *variables, str(EVERSTEP)))

    with pod(0), pod(1) as evicted:
        job.trains_on(0, 1)
        script.write_text("an edit that is not finished")
        evicted.process.terminate()
        evicted.process.wait(SECONDS)
        job.trains_on(0)
        with pod(1):
            job.trains_on(0, 1)
    assert versions(job.steps()) == {1}
