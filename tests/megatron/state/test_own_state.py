"""To a script with its own initialization and state, a recovery is a resume."""

import re
import signal
from contextlib import suppress
from functools import partial

import psutil
import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.support import PROGRAMS
from tests.megatron.support.disturbances import signal_the_job
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job
from tests.megatron.support.nodes import GATED, Nodes, environment

__all__ = ["environment"]

SCRIPT = PROGRAMS / "pretrain_own_state.py"
FLAGS = SMALL, TUNED, LOCAL_LAYERS, "--eval-iters 0 --train-iters 8"
SAVES = "--save saved --load saved --ckpt-format torch --save-interval"


def recovered(folder, *flags, **options):
    faults = [kill(7, "backward", heal_at_step=0)]
    return run_job(folder, *FLAGS, *flags, gpus=1, script=SCRIPT, faults=faults, **options)


def test_a_recovery_keeps_the_scripts_weights_state_and_save_folder(stock, tmp_path):
    job = recovered(tmp_path, SAVES, "4")
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True))
    _, recovery = job.entries("plan")
    assert recovery["state_source"] != "checkpoint"
    for place in "loaded", "set-up":
        assert (tmp_path / f"{place}-{recovery['resume_step']}").exists()
    (folder,) = (tmp_path / "saved").iterdir()
    assert len([*folder.glob("iter_*")]) == 2


@pytest.mark.chaos
def test_an_added_entry_is_restored_around_transformer_engines_adam(stock, tmp_path):
    job = recovered(tmp_path, transformer_engine=True)
    assert job.entries("plan")[-1]["snapshot"] is not None
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True, transformer_engine=True))


def load_only_once():
    """A planted bug: what the script overwrites after the restore stays overwritten."""
    from everstep.trainer.features.snapshots.resume import Resume

    Resume._repair = lambda *_: None


@pytest.mark.chaos
def test_the_checksums_alone_catch_reset_weights(stock, tmp_path):
    job = recovered(tmp_path, SAVES, "100", patches=[load_only_once])
    reason = job.entries("recovery_checked")[0]["reason"]
    assert "word_embeddings.weight lacks the snapshot's checksum" in reason
    assert job.entries("plan")[-1]["resume_step"] == 0
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True))


def register_nothing():
    import everstep

    everstep.register_state = lambda *_: None


@pytest.mark.chaos
def test_a_script_that_wraps_loading_and_registers_nothing_gets_no_snapshots(stock, tmp_path):
    job = recovered(tmp_path, SAVES, "100", patches=[register_nothing])
    assert "because the script changes load_checkpoint" in job.run.output
    check_same_bits(job, stock(*FLAGS, script=SCRIPT, with_everstep=True))


KEEPS_A_FLAG = f"""
import runpy, torch, everstep
from megatron.training import get_args, training

def save(iteration, *args, plain=training.save_checkpoint, **named):
    get_args().strikes = strikes[0]
    return plain(iteration, *args, **named)

strikes = [0]
training.save_checkpoint = save
everstep.register_state("norm", torch.nn.BatchNorm1d(2))
runpy.run_path("{FOCAL}", run_name="__main__")
"""


@pytest.mark.chaos
def test_state_in_args_costs_the_snapshots_although_other_state_is_registered(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(KEEPS_A_FLAG)
    faults = [kill(3, "optimizer", heal_at_step=0)]
    job = run_job(
        tmp_path, *TINY, f"{SAVES} 2 --train-iters 4", gpus=1, script=script, faults=faults
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert "the script sets args.strikes" in job.run.output
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"


SAVES_A_FILE = f"""
import runpy, torch
from megatron.training import training

def decide(*args, plain=training.checkpoint_and_decide_exit, **named):
    exits = plain(*args, **named)
    if args[3] == 2:
        torch.save(torch.ones(1), "saved/iter_0000002/average.pt")
    return exits

training.checkpoint_and_decide_exit = decide
runpy.run_path("{FOCAL}", run_name="__main__")
"""


@pytest.mark.chaos
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_file_in_a_checkpoint_costs_the_snapshots_unless_declared(tmp_path, is_declared):
    script = tmp_path / "train.py"
    script.write_text(SAVES_A_FILE)
    job = run_job(
        tmp_path,
        *TINY,
        f"{SAVES} 2 --train-iters 4",
        gpus=1,
        script=script,
        faults=[kill(3, "optimizer", heal_at_step=0)],
        settings=[f"megatron.stateless_saves={is_declared}"],
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert ("average.pt was saved with a checkpoint" in job.run.output) != is_declared
    assert (job.entries("plan")[-1]["state_source"] == "checkpoint") != is_declared


def run_edited(folder, old, new, *flags, **options):
    script = folder / "train.py"
    script.write_text(re.sub(old, new, SAVES_A_FILE))
    return run_job(folder, *TINY, *flags, script=script, **options)


@pytest.mark.chaos
def test_a_failure_before_the_first_save_says_which_state_was_reset(tmp_path):
    faults = [kill(4, "optimizer", heal_at_step=0)]
    job = run_edited(
        tmp_path, "(?<=== |000)2", "6", f"{SAVES} 6 --train-iters 8", gpus=1, faults=faults
    )
    resumed = job.entries("plan")[-1]["resume_step"]
    status = CliRunner().invoke(app, ["status", str(tmp_path / "run")]).output
    for text in job.run.output, " ".join(status.split()):
        assert re.search(f"average.pt, .* was reset after iteration {resumed}", text)


@pytest.mark.chaos
def test_snapshots_return_after_a_single_file_of_an_unknown_writer(stock, tmp_path):
    flags = *TINY, "--train-iters 10"
    job = run_edited(
        tmp_path,
        r"2:\s+torch.save.*",
        '3: torch.os.system("echo 1 > saved/scores.json")',
        f"{SAVES} 3 --train-iters 10",
        gpus=1,
        nodes=2,
        faults=[kill(8, "optimizer", heal_at_step=0)],
    )
    assert [bool(each["own"]["files"]) for each in job.entries("own_files")] == [True, False]
    assert job.entries("plan")[1]["snapshot"] is not None
    check_same_bits(job, stock(*flags, ranks=2))


SAVES_THROUGH_A_HELPER = f"""
import runpy
from megatron.training import checkpointing

def save(iterator, iteration, *args, **named):
    {{}}

checkpointing.maybe_save_dataloader_state = save
runpy.run_path("{FOCAL}", run_name="__main__")
"""


def killed_before_its_first_save(folder, helper):
    script = folder / "train.py"
    script.write_text(SAVES_THROUGH_A_HELPER.format(helper))
    faults = [kill(4, "optimizer", heal_at_step=0)]
    flags = *TINY, f"{SAVES} 6 --train-iters 8"
    job = run_job(folder, *flags, gpus=1, script=script, faults=faults)
    assert job.run.summary["outcome"] == "completed", job.run.output
    return job


def test_an_early_save_finds_a_file_outside_save_before_any_snapshot_is_loaded(tmp_path):
    helper = "open(f'sampler_{iteration}.txt', 'w').write('epoch 3')"
    job = killed_before_its_first_save(tmp_path, helper)
    assert "sampler_1.txt was saved with a checkpoint" in job.run.output
    _, recovery = job.entries("plan")
    assert (recovery["state_source"], recovery["resume_step"]) == ("checkpoint", 1)


@pytest.mark.chaos
def test_an_early_save_without_files_leaves_the_job_its_snapshots(tmp_path):
    job = killed_before_its_first_save(tmp_path, "pass")
    assert job.entries("plan")[-1]["snapshot"] is not None and not job.entries("no_snapshots")
    assert job.run.output.count("to learn whether snapshots hold") == 1


@pytest.mark.chaos
def test_saving_code_that_cannot_run_early_restarts_nothing(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SAVES_THROUGH_A_HELPER.format("assert iteration > 2, 'no best loss yet'"))
    job = run_job(tmp_path, *TINY, f"{SAVES} 3 --train-iters 6", script=script)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert len(job.entries("plan")) == 1
    assert [bool(it["own"]["why_no_snapshots"]) for it in job.entries("own_files")] == [True, False]
    assert sorted(it.name[-1] for it in tmp_path.glob("saved/iter_*")) == ["3", "6"]


FAILS_AROUND_AN_EARLY_SAVE = f"""
import runpy, everstep, torch
from megatron.training import training

teacher = torch.nn.BatchNorm1d(2)
everstep.register_state("teacher", teacher)
plain = training.save_checkpoint_and_time

def save(iteration, *args, **named):
    stage = {{3: "first", 6: "second"}}[iteration]
    torch.save(teacher.state_dict(), f"{{stage}}.pt")
    plain(iteration, *args, **named)

training.save_checkpoint_and_time = save
runpy.run_path("{FOCAL}", run_name="__main__")
"""


@pytest.mark.chaos
def test_an_early_save_that_crashes_does_not_end_the_job(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(FAILS_AROUND_AN_EARLY_SAVE)
    job = run_job(tmp_path, *TINY, f"{SAVES} 3 --train-iters 6", gpus=1, script=script)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert job.run.output.count("to learn whether snapshots hold") == 1
    assert not job.entries("own_files")[-1]["own"]["why_no_snapshots"]


SAVES_A_FILE_ONLY_REGULARLY = f"""
import runpy, torch
from megatron.training import checkpointing

def save(iterator, iteration, *args, **named):
    if iteration % 4 == 0:
        torch.save(torch.ones(1), f"saved/average_{{iteration}}.pt")

checkpointing.maybe_save_dataloader_state = save
runpy.run_path("{FOCAL}", run_name="__main__")
"""


def save_and_exit_after_iteration_6():
    from everstep.trainer.rank.committer import Committer
    from everstep.trainer.votes.step_end import EXIT

    def count_vote(self, plain=Committer.count_vote):
        return plain(self) | {EXIT} if self.done == 5 else plain(self)

    Committer.count_vote = count_vote


@pytest.mark.chaos
def test_an_extra_checkpoint_that_turns_out_to_lack_a_file_is_set_aside(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SAVES_A_FILE_ONLY_REGULARLY)
    flags = *TINY, f"{SAVES} 4 --train-iters 8"
    job = run_job(
        tmp_path, *flags, gpus=1, script=script, patches=[save_and_exit_after_iteration_6]
    )
    assert (tmp_path / "saved/everstep/skipped/iter_0000006").exists(), job.run.output
    job = run_job(tmp_path, *flags, gpus=1, script=script)
    assert job.entries("plan")[-1]["resume_step"] == 4
    assert job.run.summary["outcome"] == "completed"


REGISTERS = "import everstep, torch; everstep.register_state('it', torch.nn.Identity())"


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("name", "beginning"),
    [("SIGUSR1", ""), ("SIGTERM", REGISTERS)],
    ids=["a warning", "SIGTERM with registered state"],
)
def test_the_exit_signal_handler_keeps_a_checkpoint_that_lacks_a_file(tmp_path, name, beginning):
    script = tmp_path / "train.py"
    script.write_text(beginning + SAVES_A_FILE_ONLY_REGULARLY.replace("% 4", "% 5"))
    flags = *TINY, f"{SAVES} 5 --train-iters 12 --exit-signal-handler --exit-signal {name}"
    run = partial(run_job, tmp_path, *flags, gpus=1, nodes=2, script=script)
    job = run(patches=[partial(signal_the_job, 6, signal.Signals[name])])
    saved = int((tmp_path / "saved/latest_checkpointed_iteration.txt").read_text())
    assert saved >= 7 and job.run.summary["outcome"] == "saved", job.run.output
    assert re.search(f"iteration {saved} may lack .*saved/average_5.pt", job.run.output)
    assert len(job.entries("plan")) == 1
    plan = run().entries("plan")[-1]
    assert (plan["state_source"], plan["resume_step"]) == ("checkpoint", saved)


@pytest.mark.chaos
def test_the_exit_signal_handler_trains_no_further_than_a_regular_save(tmp_path):
    flags = f"{SAVES} 2 --train-iters 8 --exit-signal-handler"
    patches = [partial(signal_the_job, 3, signal.SIGTERM)]
    job = run_edited(tmp_path, "== 2", "% 2 == 0", flags, gpus=1, patches=patches)
    assert (job.run.summary["outcome"], len(job.run.steps)) == ("saved", 4), job.run.output


@pytest.mark.chaos
def test_the_exit_signal_handler_saves_when_one_node_is_preempted(stock, environment, tmp_path):
    script = tmp_path / "train.py"
    source = SAVES_A_FILE_ONLY_REGULARLY.replace("% 4", "% 8").replace("saved/", "save/")
    script.write_text(source.replace(str(FOCAL), GATED))
    with Nodes(tmp_path, 3) as nodes:
        nodes.hold_at(9)
        nodes.start(0, 1, 2, script=script, flags="--save-interval 8 --exit-signal-handler")
        nodes.train_until(9)
        nodes.wait_for(lambda: nodes.has_ready(0, 1, 2))
        launcher = psutil.Process(nodes.running.pop(0).process.pid)
        for process in *launcher.children(recursive=True), launcher:
            with suppress(psutil.NoSuchProcess):
                process.terminate()
        nodes.wait_for(lambda: nodes.job.entries("quiesce"))
        nodes.finish(stock(*TINY, "--train-iters 16", ranks=1).losses)
    assert 10 <= nodes.job.entries("plan")[-1]["resume_step"] < 16


@pytest.mark.parametrize("name", ["SIGTERM", pytest.param("SIGQUIT", marks=pytest.mark.chaos)])
def test_the_exit_signal_handler_saves_when_one_rank_signals_itself(tmp_path, name):
    number = signal.Signals[name].value
    signals = f"2 and torch.distributed.get_rank(): torch.os.kill(torch.os.getpid(), {number})"
    flags = f"{SAVES} 100 --train-iters 8 --exit-signal-handler --exit-signal {name}"
    job = run_edited(tmp_path, r"2:\s+torch.save.*", signals, flags)
    assert job.run.summary["outcome"] == "saved", job.run.output
    assert (tmp_path / "saved/latest_checkpointed_iteration.txt").read_text() == "3"
    assert len(job.entries("plan")) == 1
