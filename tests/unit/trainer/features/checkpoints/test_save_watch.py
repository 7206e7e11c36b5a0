"""A save's files are judged by who writes them and when. One rank plays Megatron's loop here."""

import json
import os
import shutil
import subprocess
import sys
import threading
from argparse import Namespace
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from everstep.elastic.protocol.own_files import OwnFiles
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.features.checkpoints.save_files.own_files import MAX_FILES
from everstep.trainer.features.checkpoints.save_files.own_files_record import SAVES_TO_FORGET
from everstep.trainer.features.checkpoints.save_watch import SaveWatch
from everstep.trainer.hooks import hooks, library
from everstep.trainer.script.registered_state import registered

STOCK = """.metadata __0_0.distcp common.pt metadata.json run_config.yaml train_state.pt
tokenizer/vocab.json hf/config.json mp_rank_00/distrib_optim.pt ../latest_train_state.pt
../progress.txt ../energon/iter_{:07}/mp_rank_00/train_dataloader_dprank000.pt
../latest_checkpointed_iteration.txt"""


def with_python(path, text):
    path.write_text(text)


def with_torch(path, text):
    torch.save(text, path)


def with_a_program(path, text):
    subprocess.run(["sh", "-c", 'printf %s "$1" > "$0"', path, text], check=True)


def appending(path, text):
    with path.open("a") as file:
        file.write(text)


def writes(name, writer=with_python):
    def write(iteration):
        path = Path("saved", name.format(iteration))
        path.parent.mkdir(parents=True, exist_ok=True)
        writer(path, name * iteration)

    return write


def nothing(_iteration):
    pass


class Loop:
    """Saves every fifth iteration. Its methods take what else happens at each moment."""

    def __init__(self, iteration=0, snapshot=None, **settings):
        checkpoint = SimpleNamespace(is_on=True, location=str(Path("saved").absolute()))
        assignment = SimpleNamespace(
            rank=0,
            config=SimpleNamespace(checkpoint=checkpoint, megatron=MegatronConfig(**settings)),
            megatron=SimpleNamespace(holders=snapshot is not None, restore=snapshot),
            plan=SimpleNamespace(checkpoint=None),
            logs=Path("saved/run/logs"),
        )
        watch = SimpleNamespace(during=nullcontext, interruption=Interruption())
        self.iteration = iteration
        self.votes = 0
        self.verdicts = []
        self.entries = {"checkpoint_version": 3, "model": 1}
        self.watch = SaveWatch(assignment, watch, self, self.verdicts.append)
        self.watch.state_loaded(iteration, snapshot or {})

    def cast(self, _name, flags):
        self.votes += 1
        vote = Future()
        vote.set_result(SimpleNamespace(flags=frozenset(flags)))
        return vote

    def train(self, last, inside=nothing, before=nothing, after=nothing, always=nothing):
        for iteration in range(self.iteration + 1, last + 1):
            self.iteration = iteration
            agreed = self.watch.ballot()
            self.watch.step_begins(iteration)
            always(iteration)
            if iteration % 5 == 0:
                before(iteration)
                self.save(inside)
            self.watch.step_ends(iteration, agreed)
            if iteration % 5 == 0:
                after(iteration)
            for thread in threading.enumerate():
                if thread.name == "listing":
                    thread.join()
        return self.verdicts[-1] if self.verdicts else None

    def save(self, inside=nothing, **options):
        with self.watch.saving(self.iteration, **options):
            folder = f"iter_{self.iteration:07}"
            for name in STOCK.split():
                writes(f"{folder}/{name}")(self.iteration)
            torch.save(self.entries, f"saved/{folder}/mp_rank_00/model_optim_rng.pt")
            inside(self.iteration)

    def stop(self, inside=nothing):
        if self.iteration % 5:
            self.save(inside, is_extra=True)
            self.watch.warn_of_missing_files(self.iteration)
        self.watch.loop_is_ended(self.iteration)
        self.watch.warn_of_missing_files(self.iteration)
        self.watch.finish()


@pytest.fixture(autouse=True)
def megatron(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("saved").mkdir()
    flags = Namespace(save_interval=5, tensorboard_dir="saved/curves")
    fake = SimpleNamespace(arguments=lambda: flags, is_saving=lambda: False, LOOP="fork.training")
    monkeypatch.setattr(library, "_current", fake)
    monkeypatch.setattr(hooks, "attach", Mock())
    return fake


@pytest.mark.parametrize("writer", [with_python, with_torch, with_a_program])
@pytest.mark.parametrize(
    ("moment", "name"),
    [
        ("inside", "iter_{:07}/data_state.yaml"),
        ("inside", "iter_{:07}/ema/__0_0.distcp"),
        ("inside", "ema/iter_{:07}/mp_rank_00/model_optim_rng.pt"),
        ("inside", "iter_{:07}/replay_cache/buffer.pt"),
        ("inside", "ema_cache/{}.safetensors"),
        ("before", "sampler_state.json"),
        ("after", "a/b/c/latest.pt"),
        ("after", "iter_{:07}/mp_rank_00/phase"),
    ],
)
def test_a_file_that_comes_with_a_save_is_state(moment, name, writer):
    loop = Loop()
    found = loop.train(6, **{moment: writes(name, writer)})
    assert Path("saved", name.format(5)).absolute().match(found.files[0])
    assert found.lacks_in_snapshots and not found.reset_at
    assert loop.watch.allows_extra_save() == (moment == "inside" or writer is with_a_program)
    assert loop.train(11, **{moment: writes(name, writer)}) == found


def copy_an_old_file(iteration):
    shutil.copy(sys.executable, f"saved/iter_{iteration:07}/recipe.yaml")


@pytest.mark.parametrize(
    "habit",
    [
        {"inside": writes("iter_{:07}/DONE")},
        {"inside": writes("iter_{:07}/published", lambda path, _: path.touch())},
        {"inside": writes("iter_{:07}/SHA256SUMS", with_a_program)},
        {"inside": writes("iter_{:07}/args.json")},
        {"inside": writes("saves.csv", appending)},
        {"inside": writes("slurm-1.out", with_a_program)},
        {"inside": writes("curves/scalars.json")},
        {"before": writes("data_cache/index.npy")},
        {"inside": writes("logs/saves.txt", appending)},
        {"inside": writes("run/summary.json")},
        {"inside": copy_an_old_file},
        {"inside": lambda it: Path(f"saved/newest{it}").symlink_to(f"iter_{it:07}")},
        {"after": lambda it: shutil.copytree(f"saved/iter_{it:07}", f"saved/kept/{it}")},
        {"after": lambda it: subprocess.call(["cp", "-rT", f"saved/iter_{it:07}", "saved/best"])},
        {"before": writes("wgrads/iter_{:07}/mp_rank_00.pth", with_torch)},
        {"always": writes("status.json")},
        {"always": writes("metrics/step_{}.json")},
        {"always": writes("scores/result_9{}.json", with_a_program)},
    ],
)
def test_logs_curves_caches_markers_and_copies_cost_nothing(habit):
    loop = Loop()
    loop.train(11, **habit)
    assert loop.verdicts == [OwnFiles()]


def test_results_of_evaluations_and_open_logs_cost_nothing():
    loop = Loop()

    def evaluate(iteration):
        with loop.watch.evaluating():
            writes("predictions_{}.json")(iteration)

    with Path("saved/table.csv").open("w", buffering=1) as table:
        loop.train(6, before=evaluate, inside=lambda it: print(it, file=table))
    assert loop.verdicts == [OwnFiles()]


def test_scores_in_a_watched_checkpoint_cost_nothing_even_after_a_restart():
    loop = Loop()
    loop.train(6)
    writes("iter_0000005/eval_results.json", with_a_program)(5)
    assert Loop(5).train(6) == loop.train(11) == OwnFiles()


def test_a_file_of_an_unknown_writer_counts_only_until_a_save_without_it():
    loop = Loop()
    stray = writes("export_{}.bin", with_a_program)
    assert loop.train(16, after=stray).lacks_in_snapshots
    assert loop.train(21) == OwnFiles()


def test_a_stray_file_beside_the_scripts_own_holds_back_no_save_and_is_forgotten():
    loop = Loop()
    loop.train(7, writes("ema.pt"), after=writes("a_job.json", with_a_program))
    loop.save(writes("ema.pt"), is_extra=True)
    assert loop.watch.allows_extra_save()
    assert loop.train(11, writes("ema.pt")).files == (str(Path("saved/ema.pt").absolute()),)


def test_a_stray_file_does_not_stand_in_for_the_scripts_own():
    loop = Loop()
    stray = writes("job.json", with_a_program)
    loop.train(6, writes("ema.pt"))
    loop.train(12, stray)
    loop.save(stray, is_extra=True)
    assert not loop.watch.allows_extra_save()
    loop.watch.close()


@pytest.mark.parametrize("writer", [with_python, with_a_program])
@pytest.mark.parametrize("stop", [7, 10])
def test_a_stop_and_the_next_start_name_the_file_that_a_checkpoint_lacks(writer, stop, capsys):
    loop = Loop()
    loop.train(6, after=writes("ema[v2]/step{}_rank0.pt", writer))
    loop.train(stop)
    loop.stop()
    assert capsys.readouterr().err.count("saved/ema[v2]/step5_rank0.pt") == 1
    assert Loop(stop).train(stop + 1).reset_at == stop


def test_a_stop_with_all_files_gives_no_warning(capsys):
    loop = Loop()
    loop.train(7, writes("ema_{}.pt"))
    loop.stop(writes("ema_{}.pt"))
    assert not capsys.readouterr().err
    assert not Loop(7).train(8).reset_at


def test_the_time_of_a_file_only_delays_snapshots_until_the_first_save(capsys):
    Loop(stateless_saves=True).train(5, writes("tokenizer.json"))
    Path("saved").rename("base")
    for path in Path("base").rglob("*"):
        os.utime(path, (0, 0))
    loop = Loop(5, load={"folder": "base"})
    found = loop.train(7)
    assert found.why_no_snapshots.startswith("base/tokenizer.json") and not found.files
    loop.stop()
    assert loop.verdicts == [found] and loop.watch.allows_extra_save()
    assert "base/tokenizer.json" in capsys.readouterr().err
    assert Loop(7).train(8) == loop.train(11) == OwnFiles()


RECORD_OF_0_8 = (
    '{"files":["ema.pt"],"are_expected":true,"lack_in_extra":true,"watched":5,'
    '"saves_to_forget":10,"earlier_kinds":["ema.pt"]}'
)
GUESS_OF_0_8 = '{"files":["tokenizer.json"],"are_expected":true,"lack_in_extra":true,"watched":7}'


def store(record):
    Path("saved/everstep").mkdir()
    Path("saved/everstep/own_files.json").write_text(record)


@pytest.mark.parametrize("writer", [with_python, with_a_program])
@pytest.mark.parametrize("snapshot", [None, {"own files": RECORD_OF_0_8}])
def test_a_record_of_release_0_8_holds_until_a_save_shows_the_writer(snapshot, writer):
    store("{}" if snapshot else RECORD_OF_0_8)
    loop = Loop(5, snapshot)
    found = loop.train(6)
    assert found.lacks_in_snapshots and found.lacks_in_extra_saves
    found = loop.train(11, after=writes("ema.pt", writer))
    assert found.lacks_in_extra_saves == (writer is with_python)


def test_a_guess_that_release_0_8_has_stored_costs_nothing():
    store(GUESS_OF_0_8)
    assert Loop(5).train(6) == OwnFiles()


def test_a_file_of_only_some_saves_is_forgotten_late_even_after_a_restart():
    found = Loop().train(6, writes("ema.pt"))
    loop = Loop(5)
    assert loop.train(5 * SAVES_TO_FORGET + 1) == found
    assert loop.train(5 * SAVES_TO_FORGET + 6) == OwnFiles()


def test_a_linked_folder_is_searched_without_going_in_circles():
    Path("scratch").mkdir()
    for link, target in {"saved/ema": "../scratch", "scratch/self": ".", "saved/up": ".."}.items():
        Path(link).symlink_to(target)
    found = Loop().train(6, writes("ema/weights.pt", with_a_program))
    assert found.files == (str(Path("saved/ema/weights.pt").absolute()),)


def test_a_copy_of_a_live_file_is_state():
    def copy(iteration):
        shutil.copy("saved/sampler.json", f"saved/iter_{iteration:07}")

    assert Loop().train(6, copy, always=writes("sampler.json")).lacks_in_snapshots


def test_a_status_file_costs_nothing_if_a_recovery_begins_with_a_save():
    loop = Loop()
    loop.train(9, always=writes("status.json"))
    snapshot = {}
    loop.watch.add_to(snapshot)
    assert Loop(9, snapshot).train(11, always=writes("status.json")) == OwnFiles()


def test_a_rank_with_the_number_of_the_iteration_has_no_file_of_another_kind():
    def write_for_each_rank(_):
        for rank in range(8):
            writes("rank_{}.pt")(rank + 1)

    loop = Loop()
    loop.train(9, write_for_each_rank)
    loop.save(write_for_each_rank, is_extra=True)
    assert loop.watch.allows_extra_save()
    loop.watch.close()


def test_a_save_that_a_stop_cuts_off_does_not_hide_a_reset():
    loop = Loop()
    loop.train(5)
    loop.watch.loop_is_ended(5)
    loop.watch.finish()
    assert Loop(5).train(11, after=writes("ema.pt")).reset_at == 5


def test_a_record_that_could_not_be_read_is_read_again_before_an_extra_save(monkeypatch):
    Loop().train(6, after=writes("ema.pt"))
    loop = Loop(5)
    with monkeypatch.context() as outage:
        outage.setattr(Path, "read_bytes", Mock(side_effect=OSError))
        loop.train(6)
    assert not loop.watch.allows_extra_save()


def test_a_child_that_writes_some_steps_later_is_noticed_when_it_ends():
    loop = Loop()
    children = []
    command = ["sh", "-c", "read it && echo $it > saved/ema.pt"]
    loop.train(7, lambda _: children.append(subprocess.Popen(command, stdin=subprocess.PIPE)))
    children[0].communicate(b"state\n")
    assert loop.train(8).lacks_in_snapshots


def test_an_asynchronous_save_is_watched_until_it_is_written(megatron):
    loop = Loop()
    megatron.is_saving = lambda: loop.iteration < 9
    loop.train(8)
    writes("ema.pt", with_a_program)(5)
    with loop.watch.evaluating():
        writes("predictions.json")(8)
    assert loop.train(9).files == (str(Path("saved/ema.pt").absolute()),)


def test_an_extra_save_without_the_files_is_the_last():
    loop = Loop()
    loop.train(7, writes("ema_{}.pt"))
    loop.save(writes("ema_{}.pt"), is_extra=True)
    assert not loop.train(8).lacks_in_extra_saves
    loop.save(is_extra=True)
    assert not loop.watch.allows_extra_save()
    assert loop.train(11, writes("ema_{}.pt")).lacks_in_extra_saves


def test_a_later_start_knows_of_the_files_before_its_first_snapshot():
    found = Loop().train(6, after=writes("ema.pt"))
    assert Loop(5).train(6) == found


@pytest.mark.parametrize(("seconds_later", "is_state"), [(0, True), (60, False), (-60, False)])
def test_files_beside_a_checkpoint_of_torchrun_are_judged_by_their_time(seconds_later, is_state):
    assert Loop(stateless_saves=True).train(6, writes("ema/state.json")) is None
    saved_at = Path("saved/iter_0000005/.metadata").stat().st_mtime
    os.utime("saved/ema/state.json", (0, saved_at + seconds_later))
    assert bool(Loop(5).train(6).why_no_snapshots) == is_state


def test_a_job_that_had_loaded_a_snapshot_says_what_was_reset():
    found = Loop(3, snapshot={}).train(6, writes("ema.pt"))
    assert "saved/ema.pt, which is harmless for a report, but any state" in found.what_was_reset
    assert found.what_was_reset.endswith("was reset after iteration 3")
    assert Loop(5).train(6).reset_at == 3


def test_a_job_that_had_loaded_a_bare_extra_checkpoint_says_what_was_reset():
    loop = Loop()
    loop.train(3)
    loop.save(is_extra=True)
    loop.watch.finish()
    assert Loop(3).train(6, after=writes("ema.pt")).reset_at == 3


def test_state_that_begins_after_a_save_without_it_was_not_reset():
    loop = Loop(3, snapshot={})
    loop.train(6)
    assert loop.train(11, writes("ema.pt")).what_was_reset is None


def test_registered_state_keeps_snapshots_but_gets_no_checkpoint_without_its_file(monkeypatch):
    monkeypatch.setitem(registered, "ema", object())
    found = Loop().train(6, after=writes("ema.pt"))
    assert found.lacks_in_extra_saves and not found.why_no_snapshots


def saves(name, content):
    def save(iteration):
        path = Path("saved", name.format(iteration))
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".json":
            path.write_text(json.dumps(content(iteration)))
        else:
            torch.save(content(iteration), path)

    return save


MIXTURE = {"shares": torch.arange(300.0), "phase": 2}


@pytest.mark.parametrize(
    ("habit", "is_covered"),
    [
        (saves("extra_{}.pt", lambda _: MIXTURE), True),
        (saves("../aside/{}.pt", lambda it: {"iteration": it, "mine": MIXTURE}), True),
        (saves("extra.pt", lambda _: MIXTURE["shares"].clone()), True),
        (saves("extra.json", lambda _: {"phase": 2}), True),
        (writes("iter_{:07}/mixture_state_rank0.bin", with_a_program), True),
        (saves("extra.pt", lambda _: MIXTURE | {"teacher": torch.ones(300)}), False),
        (saves("extra.json", lambda _: {"epoch": 2}), False),
        (saves("extra.json", lambda it: {"step": it}), False),
        (writes("mixture_and_teacher.bin"), False),
    ],
)
def test_a_registered_object_excuses_only_its_own_files(monkeypatch, habit, is_covered):
    monkeypatch.setitem(registered, "mixture", SimpleNamespace(state_dict=lambda: MIXTURE))
    found = Loop().train(6, habit)
    assert found.files and found.lacks_in_snapshots != is_covered
    assert Loop(5).train(6) == found


def test_the_file_beside_a_registered_one_is_named(monkeypatch):
    monkeypatch.setitem(registered, "mixture", SimpleNamespace(state_dict=lambda: MIXTURE))
    loop = Loop()
    own = saves("a.pt", lambda _: MIXTURE)
    assert not loop.train(7, own).why_no_snapshots
    loop.stop(lambda it: (own(it), writes("z.pt")(it)))
    assert "saved/z.pt was saved" in loop.verdicts[-1].why_no_snapshots


def in_a_thread(write):
    def start(iteration):
        thread = threading.Thread(target=write, args=[iteration])
        thread.start()
        thread.join()

    return start


@pytest.mark.parametrize(
    "habit",
    [
        writes("../teachers/{}.bin"),
        writes("../sampler.json"),
        writes("../logs/teacher.pt", with_torch),
        writes("curves/teacher.pt", with_torch),
        writes("cache/sampler_state.pkl"),
        writes("../train_logs/average.npy"),
        writes("../.cache/phase.json"),
        in_a_thread(writes("../teacher.npy")),
    ],
)
def test_a_file_of_the_saving_call_is_state_wherever_it_lies(habit):
    found = Loop().train(6, habit)
    assert found.lacks_in_snapshots and not found.lacks_in_extra_saves
    assert Loop(5).train(6) == found


def test_the_folders_above_save_excuse_no_file(monkeypatch):
    Path("logs/saved").mkdir(parents=True)
    monkeypatch.chdir("logs")
    assert Loop().train(6, writes("../sampler.json")).lacks_in_snapshots


@pytest.mark.parametrize(
    "habit",
    [
        {"inside": writes("../saves.txt", appending)},
        {"inside": writes("../boards/events.out.tfevents.{}")},
        {"before": writes("../tmpx7wandb-media/{}.table.json")},
        {"before": writes("../torchinductor_me/graph.bin")},
        {"inside": writes("../bytecode/boto3/session.cpython-312.pyc")},
        {"inside": writes("../disk/0/iter_{:07}_0_local.pt", with_torch)},
        {"always": writes("../samples/{}.json")},
    ],
)
def test_logs_and_curves_outside_save_cost_nothing(habit):
    loop = Loop()
    loop.train(11, **habit)
    assert loop.verdicts == [OwnFiles()]


def test_a_monitors_thread_that_writes_during_a_save_costs_nothing():
    with ThreadPoolExecutor(1) as monitor:
        monitor.submit(nothing, 0).result()
        loop = Loop()
        loop.train(6, lambda it: monitor.submit(writes("../heartbeat.json"), it).result())
    assert loop.verdicts == [OwnFiles()]


def forked(*args, code="a fork's call", **kwargs):
    loop = Loop(*args, **kwargs)
    loop.watch.unknown_code = code
    loop.train(loop.iteration + 1)
    return loop


def save_early(loop, inside=nothing):
    assert loop.watch.wants_early_save and loop.watch.claim_early_save()
    loop.save(inside, is_extra=True)
    loop.watch.early_save_ends()
    assert not loop.watch.wants_early_save


def test_unknown_saving_code_costs_a_run_one_early_save():
    save_early(loop := forked())
    assert loop.train(3, always=writes("status.json")) == OwnFiles() and len(loop.verdicts) == 1
    snapshot = {}
    loop.watch.add_to(snapshot)
    assert not forked(1).watch.wants_early_save and not forked(2, snapshot).watch.wants_early_save
    assert forked(1, code="another call").watch.wants_early_save


@pytest.mark.parametrize(
    "settings", [{"code": ""}, {"stateless_saves": True}, {"protection": "trusted"}]
)
def test_known_or_trusted_saving_code_needs_no_early_save(settings):
    assert not forked(**settings).watch.wants_early_save


def test_a_regular_save_in_the_first_iteration_takes_the_place_of_the_early_one():
    loop = forked(4)
    assert not loop.watch.wants_early_save
    loop.train(7)
    assert not loop.watch.wants_early_save


def test_an_early_save_waits_for_the_thread_that_it_starts():
    late = threading.Timer(0.2, writes("../teacher.json"), [1])
    save_early(loop := forked(), lambda _: late.start())
    assert not loop.watch.allows_snapshots


def test_snapshots_wait_for_a_regular_save_if_the_early_one_fails():
    loop = forked()
    save_early(loop, lambda _: loop.watch.save_cut_short())
    assert loop.train(4).why_no_snapshots.startswith("a fork's call, and no save has shown")
    assert loop.train(6) == OwnFiles()


def test_an_early_save_that_has_ended_the_ranks_is_not_repeated():
    crashed = forked()
    assert crashed.watch.claim_early_save()
    loop = forked()
    assert not loop.watch.claim_early_save()
    loop.watch.early_save_ends()
    assert not loop.watch.allows_snapshots
    assert loop.train(6) == OwnFiles()
    assert forked(6, code="an edited call").watch.claim_early_save()


def suspected(*args, suspicion="a wrapper", **kwargs):
    loop = Loop(*args, **kwargs)
    loop.watch.suspicion = suspicion
    return loop


def test_a_save_without_files_clears_a_suspicion_for_the_whole_run():
    loop = suspected()
    assert loop.train(4).why_no_snapshots == "a wrapper"
    assert loop.train(6) == OwnFiles()
    snapshot = {}
    loop.watch.add_to(snapshot)
    assert suspected(5).train(6) == suspected(6, snapshot).train(7) == OwnFiles()
    assert suspected(5, suspicion="another").train(6).why_no_snapshots == "another"


def test_a_suspicion_outlasts_a_failed_save_and_a_new_key():
    loop = suspected()
    loop.train(11, lambda _: loop.watch.save_cut_short())
    loop.entries["average"] = 1
    loop.train(16)
    assert loop.verdicts == [OwnFiles(why_no_snapshots="a wrapper")]


def test_steps_between_saves_cast_no_vote_and_run_no_audit_code():
    loop = Loop()
    loop.train(6)
    votes = loop.votes
    loop.train(9)
    calls = []
    sys.setprofile(lambda frame, *_: calls.append(frame.f_code.co_filename))
    sys.audit("open", "file", "w", os.O_WRONLY)
    sys.setprofile(None)
    assert loop.votes == votes and not any("file_writes" in name for name in calls)


def test_a_save_lists_no_old_checkpoint_and_no_data_set(monkeypatch):
    for number in range(MAX_FILES):
        writes("corpus/part{}.bin")(number)
    loop = Loop()
    loop.train(6, writes("ema/iter_{:07}/state"))
    monkeypatch.setattr(os, "scandir", Mock(wraps=os.scandir))
    loop.train(11)
    listed = str(os.scandir.call_args_list)
    assert "iter_0000010" in listed and "iter_0000005" not in listed and "corpus" not in listed
