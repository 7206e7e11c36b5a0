"""Nodes and requeues may name their logs differently, and must agree on everything else."""

import asyncio
import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Lock
from unittest.mock import patch

import pytest
import yaml
from journals import complete

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.config.log_names import train_alike
from everstep.elastic.launch.same_job import check_settings
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.store.memory import MemoryStore
from everstep.trainer.config.derived_settings import with_derived_of
from everstep.trainer.config.updated import updated
from everstep.trainer.launch.allocation.meeting import Rendezvous
from everstep.trainer.launch.reading.first_save import has_new_arguments, save_of_first_node
from everstep.trainer.launch.starting.prepare import all_settings
from tests.run_settings import write_settings
from tests.unit.trainer.launch.starting_job import job, saved

__all__ = ["job"]


def command(job, line, **kwargs):
    job.script = replace(job.script, arguments=tuple(shlex.split(line)), **kwargs)
    return job


@pytest.mark.parametrize(
    ("line", "is_alike"),
    [
        ("--tensorboard-dir tb/{0} --wandb-save-dir={0} --lr 1", True),
        ("--wandb-exp-name lr=3e-4_{0} --one-logger-run-name {0}", True),
        ("logger.tensorboard_dir={0} +logger.wandb_exp_name={0}", True),
        ("--logdir {0} --log_file {0} --run_name {0} --data-cache-path /tmp/{0}", True),
        ("-c 'python a.py --exp-name \"a {0}\" 2>&1 | tee -a {0}.log'", True),
        ("-c 'python a.py --log-dir x;./{0} > out'", False),
        ("--tensorboard-dir tb {0}.yaml", False),
        ("--timestamp --seed={0}", False),
        ("--tensorboard-log-interval {0}", False),
        ("logger.log_interval={0}", False),
        ("--logits-load-dir {0}", False),
        ("--train-trace-path {0}", False),
        ("--data-log-path {0}", False),
        ("hydra.run.dir={0}", True),
        ("--dialog-path {0}", False),
        ("--output_dir {0}", False),
        ("--save ck/{0}", False),
        ("-c {0}.yaml", False),
    ],
)
def test_only_names_of_logs_may_differ(line, is_alike):
    assert train_alike(*(shlex.split(line.format(it)) for it in (1, 2))) is is_alike


def meet(job, *lines):
    """Return why nodes with these arguments are refused, or ""."""
    nodes = []
    for node, line in enumerate(lines):
        allocation = Allocation("launch", 2, node, f"n{node}", 4, "127.0.0.1", may_resume=True)
        read = command(job, line).config(allocation=allocation), ()
        watch = StartWatch([], 0.0)
        nodes.append(Rendezvous(allocation, lambda read=read: read, job.run_dir, None, watch))
    turn = Lock()

    def check(rendezvous, plain=Rendezvous._check, **kwargs):
        # A process has only one copy of the code.
        with turn:
            plain(rendezvous, **kwargs)

    with patch.object(Rendezvous, "_check", check), ThreadPoolExecutor() as pool:
        end = next(pool.map(Rendezvous.meet, nodes)).membership.end
    return end.says if end else ""


def join(job, *lines, wrappers=((), ())):
    """Return why the second of two processes may not join the first, or ""."""
    pairs = zip(lines, wrappers, strict=True)
    runs = [command(job, line, wrapper=wrapper).prepare().run for line, wrapper in pairs]

    async def check():
        store = MemoryStore()
        for run in runs:
            await check_settings(store, run)

    try:
        asyncio.run(check())
    except OtherJob as error:
        return str(error).replace("the job has", "node0 has").replace("this process", "node1")
    return ""


@pytest.mark.parametrize("refusal", [meet, join])
@pytest.mark.parametrize(
    ("one", "other", "said"),
    [
        ("--lr 1", "--lr 1 --wandb-project p", ""),
        ("--lr 1", "--lr 2", "--lr: node0 has 1, but node1 has 2"),
        ("--bf16", "", "--bf16: node0 has this switch, but node1 has no such option"),
        ("rng.seed=1", "rng.seed=2", "rng.seed: node0 has 1, but node1 has 2"),
        ("--a --no-a", "--no-a --a", "The order or spelling of the arguments"),
        ("--hf-token hunter-1", "--hf-token hunter-2", "--hf-token: node0 has another secret"),
        pytest.param(*(f"--data-path {'1 a ' * 999}{it}" for it in "bc"), "a b, but", id="blend"),
    ],
)
def test_a_refusal_names_what_differs_and_no_log_or_secret(job, refusal, one, other, said):
    text = refusal(job, f"--tensorboard-dir 0 {one}", f"--tensorboard-dir 1 {other}")
    assert said in text and bool(text) == bool(said) and len(text) < 800
    assert "hunter" not in text and "tensorboard" not in text


@pytest.mark.parametrize(
    ("wrapper", "is_refused"),
    [
        ("taskset -c {}", False),
        ("env WANDB_NAME={}", False),
        ("env LR={}", True),
        ("taskset 1 env LR={}", True),
        ("taskset 1 bash wrap.sh --lr {}", True),
        ("env A=1 taskset -c {}", False),
        ("bash {}.sh", True),
    ],
)
def test_wrappers_may_differ_only_in_bindings_and_logs(job, wrapper, is_refused):
    wrappers = [tuple(wrapper.format(it).split()) for it in (1, 2)]
    assert ("script.wrapper" in join(job, "", "", wrappers=wrappers)) is is_refused


def test_a_late_node_takes_the_jobs_derived_settings_and_keeps_its_own_names(job):
    running = all_settings(command(job, "--log-dir 0").config("train.steps=7"))
    late = with_derived_of(command(job, "--log-dir 1").config(), running)
    assert (late.train.steps, late.script.arguments) == (7, ("--log-dir", "1"))


def test_nodes_share_the_save_that_their_script_names_unless_it_is_of_another_experiment(job):
    def save(line, own):
        return save_of_first_node(command(job, line).script, own, job.run_dir)

    assert save("--exp-name big --log-dir at-0", "/ck/big/0") == "/ck/big/0"
    assert save("--exp-name big --log-dir at-1", "/ck/big/1") == "/ck/big/0"
    assert save("--exp-name tiny --log-dir at-1", "/ck/tiny/1") == "/ck/tiny/1"


def has_run_with(job, line, steps, **kwargs):
    job.has_run(steps, "checkpoint", **kwargs)
    saved(job.save, steps)
    settings = all_settings(command(job, line).config())
    write_settings(job.run_dir / "config.yaml", yaml.safe_dump(settings))


def test_a_requeue_with_new_names_knows_that_the_run_is_complete(job):
    has_run_with(job, "--log-dir monday", 100, outcome="completed")
    config, _, found = command(job, "--log-dir tuesday").prepare()
    assert found.is_done(config) and not has_new_arguments(job.script, job.run_dir)


def test_an_update_outlasts_new_names_and_renames_only_what_it_meant_to(job):
    line = "--clip-grad {} --run-name {} --log-dir {}"
    has_run_with(job, line.format(1, "old", "monday"), 10)
    settings = {"script.arguments": line.format(2, "new", "monday").split()}
    entry = complete({"event": "update_applied", "id": "u", "settings": settings})
    with (job.run_dir / "journal.jsonl").open("a") as journal:
        print(json.dumps(entry), file=journal)
    update = command(job, line.format(1, "old", "tuesday")).prepare().found.update
    of_other_node = updated(command(job, line.format(1, "old", "later")).config(), update)
    assert " ".join(of_other_node.script.arguments) == line.format(2, "new", "later")
