"""The intended differences from torchrun. The suite allows no others, and docs/differences.md
prints each function's docstring.

A function gets a `comparison.Difference`, and returns whether it explains it. Where everstep trains
differently, none does: the scenario names the `equivalent` start under torchrun instead.
"""

import re

TRAINING = {
    "samples",
    "weights",
    "evaluated samples",
    "evaluated weights",
    "log",
    "curve",
    "own state",
}


def own_files(it):
    """**everstep has files of its own**: the [run directory](run-directory.md), and in `--save` a
    lock file and the folder `everstep`. With the run directory inside it, `--save` exists before
    the script runs, so a script that insists on a new one needs another `--run-dir`. If the
    launcher is killed, the ranks' last lines are only in [their logs](monitoring.md#logs)."""
    if it.kind == "log":
        # A later start leaves that gap, unless it repeats the iteration.
        first = it.all_ours.get(("first iteration", "")) or 0
        lines = "iteration", "validation loss at iteration"
        is_earlier = it.name in [f"{line} {each}" for line in lines for each in range(first)]
        starts = it.history if is_earlier else [it.start]
        return it.ours is None and any("cut_power" in start.at.values() for start in starts)
    own = r"(runs|[\w/]+/(run|everstep))(/(?!skipped).*)?|saved\w*(/[\w-]+\.owner)?"
    return it.theirs is None and re.fullmatch(own, str(it.name))


def more_is_saved(it):
    """**Fewer iterations are lost.** A recovery continues from memory, and a job that is stopped or
    gives up [saves first](resume.md#stop-a-job), so it has one more checkpoint and
    resumes from there."""
    is_at_a_stop = it.number in it.saved_at_stops
    if it.kind == "checkpoint":
        iteration, has_retention = int(it.name[-7:]), re.search("retain|most-recent", it.flags)
        if it.ours is None and is_at_a_stop and has_retention:
            # The job may have reached the script's next save, which deletes this one.
            interval = int(re.findall(r"--save-interval (\d+)", it.flags)[-1])
            return iteration + interval <= it.saved_at_stops[it.number]
        stays = iteration in it.saved_at_stops.values() and not has_retention
        return it.theirs is None and it.is_loadable and (is_at_a_stop or stays)
    if it.kind == "first iteration":
        is_next = it.ours == it.saved_at_stops.get(it.number - 1, -1) + 1
        return it.is_later and is_next and not it.start.may_go_back
    if it.kind in ("tracker", "last iteration"):
        return is_at_a_stop and it.is_later
    if (it.kind, it.name) == ("file", "loader"):
        return is_at_a_stop and it.theirs is None
    if it.kind == "own file" and it.ours:
        saved = it.ours["iteration"]
        is_newer = it.theirs is None or saved > it.theirs["iteration"]
        is_right = it.ours["sum"] in it.all_ours["own state", saved].values()
        has_checkpoint = ("checkpoint", f"saved/iter_{saved:07}") in it.all_ours
        is_by_stop = is_at_a_stop or saved in it.saved_at_stops.values()
        return is_newer and is_right and has_checkpoint and is_by_stop
    if it.kind == "file":
        return is_at_a_stop and it.ours and _is_of_further_iterations(it)
    return is_at_a_stop and it.kind in TRAINING and it.theirs is None


def early_save(it):
    """**A job whose saving code is not NVIDIA's may save its first iteration**,
    [once in a run](forks.md#the-early-save), and so has one more checkpoint."""
    is_first = (it.kind, it.name) == ("checkpoint", "saved/iter_0000001")
    return (
        is_first and "early_save" in it.scenario.intended and it.theirs is None and it.is_loadable
    )


def unseen_files(it):
    """**That checkpoint may lack [a file](forks.md#your-own-files) that native code or a child
    process writes** outside `save_checkpoint`. A warning names it."""
    warned = [iteration for kind, iteration in it.all_ours if kind == "lacks own file"]
    fork = re.search(r"--fork (\d+)", it.flags)
    # Every third fork writes with Python.
    if not (warned and fork and int(fork[1]) % 3 and {*warned} <= {*it.saved_at_stops.values()}):
        return False
    if it.kind == "own file":
        return it.theirs is not None and it.theirs["iteration"] >= min(warned)
    return it.kind == "lacks own file" or (it.kind == "own state" and it.name > min(warned))


def _is_of_further_iterations(it):
    if report := re.fullmatch(r"saved/reports/step_(\d+)\.json", it.name):
        return it.theirs is None and int(report[1]) >= it.all_theirs["last iteration", ""]
    return it.name.startswith("table") and it.ours.startswith(it.theirs)


def fewer_gpus(it):
    """**A job [continues without a lost GPU](reduced-tp.md#fewer-replicas)**, on the same samples.
    Rounding may then differ, its checkpoints have fewer files, and fewer ranks end
    it."""
    if it.kind == "handler":
        is_of_lost_rank = it.name.endswith(f" on rank {it.scenario.ranks - 1}")
        return it.start.loses_a_gpu and is_of_lost_rank and it.ours is None
    if it.kind != "checkpoint" or not (it.is_loadable and isinstance(it.theirs, dict)):
        return False
    has_same_state = it.ours | {"shard names": ""} == it.theirs | {"shard names": ""}
    return has_same_state and any(start.loses_a_gpu for start in it.history)


def curves_are_trimmed(it):
    """**An iteration that is repeated after a failure has one point** in
    [TensorBoard](monitoring.md#tensorboard-and-wb), instead of two."""
    if it.kind != "curve" or not it.theirs or not any(start.at for start in it.history):
        return False
    has_gone_back = any(start.may_go_back for start in it.history)
    return it.ours == ([*dict.fromkeys(it.theirs)] if has_gone_back else it.theirs[-1:])


def sigterm_saves_first(it):
    """**After SIGTERM, the running iteration is [saved](resume.md#stop-a-job) first**,
    or a later one if iterations are short. everstep then passes the signal on to the script's own
    handler, which gets one more iteration to act if all ranks have one. everstep waits for a
    save, but only 10 s for an iteration."""
    if it.kind == "last iteration" and "saves_on_sigterm" in it.scenario.habits:
        return it.start.is_stopped and it.ours == it.theirs + 1
    if it.kind != "checkpoint" or it.ours is not None:
        return False
    iteration = int(it.name[-7:])
    if iteration % int(re.findall(r"--save-interval (\d+)", it.flags)[-1]) == 0:
        return False
    return any(
        start.at.get(iteration, "").startswith("cancel") and it.saved_at_stops[number] > iteration
        for number, start in enumerate(it.history, 1)
    ) and ("--exit-signal-handler" in it.flags or "saves_on_sigterm" in it.scenario.habits)


def substitutes(it):
    """**A later checkpoint [replaces a lost one](resume.md#which-checkpoints-are-kept)**, if the
    job has continued from memory past an iteration whose save failed."""
    if it.kind != "checkpoint":
        return it.kind == "substitutes"
    iteration, named = int(it.name[-7:]), it.all_ours.get(("substitutes", ""), {})
    if it.ours is None:
        substitute = f"saved/iter_{named.get(iteration, 0):07}"
        return isinstance(it.all_ours.get(("checkpoint", substitute)), dict)
    return it.theirs is None and it.is_loadable and iteration in named.values()


def retention_waits(it):
    """**The repeat of an interrupted save deletes no checkpoint.**
    [Retention](resume.md#which-checkpoints-are-kept) catches up with the next save."""
    if it.kind != "checkpoint" or it.theirs is not None or not it.is_loadable:
        return False
    folder = it.name.rpartition("/")[0]
    saved = (name for kind, name in it.all_ours if kind == "checkpoint")
    newest = max(int(name[-7:]) for name in saved if name.rpartition("/")[0] == folder)
    kills = (iteration for iteration, event in it.start.at.items() if event == "kill_in_save")
    interval = int(re.findall(r"--save-interval (\d+)", it.flags)[-1])
    return any(int(it.name[-7:]) < kill <= newest < kill + interval for kill in kills)


def exit_code_18(it):
    """**A job that has saved and wants a requeue exits with 18**: after `--exit-interval`,
    `--exit-duration-in-mins` or a signal."""
    is_early = it.theirs == 0 and not any("test set" in str(name) for _, name in it.all_theirs)
    is_by_flags = is_early and re.search("--exit-(interval|duration)", it.flags)
    is_asked = is_by_flags or it.start.is_stopped
    return it.kind == "exit code" and it.ours == 18 and is_asked


def exit_codes_of_failures(it):
    """**A job that fails exits with 2 if it cannot start, or else with 3**, where torchrun exits
    with 1. It [may try more often](decisions.md#when-a-failure-repeats) before that."""
    return it.kind == "exit code" and it.theirs == 1 and it.ours in (2, 3) and it.start.fails


def orders_hold_once(_):
    """**An [unchanged command](resume.md#change-what-a-run-loads) resumes its run**, even without
    `--load`. Neither a recovery nor a requeue applies `--finetune`, `--ckpt-step` or
    `--no-load-optim` again."""


def finished_runs_stay(it):
    """**The unchanged command of a finished run exits with 0 at once**, without running the
    script again."""
    is_repeated = it.number > 1 and not (it.start.edit or it.start.flags)
    is_finished = it.all_theirs.get(("first iteration", "")) is None
    is_left_out = it.kind in ("evaluated samples", "log") or (it.kind == "handler" and not it.ours)
    return is_repeated and is_finished and is_left_out


def newer_state_moves_aside(it):
    """**Going back overwrites nothing.** Newer checkpoints move to `everstep/skipped` in
    `--save`, and W&B gets [a new run](monitoring.md#tensorboard-and-wb) in the same group."""
    if not any(start.may_go_back for start in it.history):
        return False
    if "everstep/skipped" in str(it.name):
        return True
    if "--finetune" in it.flags and str(it.name).startswith("saved/release"):
        return it.theirs is None
    folder = str(it.name).rpartition("/")[2]
    moved = (value for (_, name), value in it.all_ours.items() if f"skipped/{folder}" in str(name))
    return it.kind == "checkpoint" and it.ours is None and it.theirs in moved


def edits_wait(_):
    """**A recovery keeps the job's code, flags and data blend**, with
    [a few exceptions](resume.md#edits-without-an-update). Edits take effect at the next start or
    [update](resume.md#change-flags-or-code-while-the-job-runs)."""


def refusals(_):
    """**A job that would do harm is refused**, with the remedy: one that would
    [overwrite another run's checkpoints, or has lost its
    own](decisions.md#what-a-run-resumes-from), or whose script ignores `RANK` and `WORLD_SIZE`."""


def more_starts(it):
    """**The script starts more often.** It is [read](torchrun.md#how-everstep-reads-a-script)
    before the job starts. It starts again to [rerun a NaN](numerics.md#a-nan-that-remains), to
    [save after a failure](resume.md#stop-a-job), and at once if it
    [sets a variable for each rank](forks.md#patching-megatron) before it imports Megatron.
    `TORCHELASTIC_RESTART_COUNT` keeps rising when a run is resumed."""
    return it.number > 1 and it.kind == "handler" and it.name.startswith("the preparation")


def full_checkpoints(_):
    """**Checkpoints always have the whole state**, despite `--no-save-optim` or `--no-save-rng`. A
    few [other flags](torchrun.md#flags-and-variables) are switched off too."""


def other_draws(_):
    """**A recovery draws some random numbers anew**, as any resume does: the spans of `--fim-data`,
    and the dropout masks with `--cuda-graph-impl full_iteration`."""


def missing_switches(_):
    """**A [forgotten switch](torchrun.md#flags-and-variables) is set**, with a message, where
    Megatron would stop and ask for it."""


INTENDED = (
    more_is_saved,
    early_save,
    unseen_files,
    fewer_gpus,
    other_draws,
    curves_are_trimmed,
    sigterm_saves_first,
    substitutes,
    retention_waits,
    orders_hold_once,
    finished_runs_stay,
    newer_state_moves_aside,
    edits_wait,
    refusals,
    more_starts,
    full_checkpoints,
    missing_switches,
    exit_code_18,
    exit_codes_of_failures,
    own_files,
)
