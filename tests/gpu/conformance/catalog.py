"""The scenarios that have a name. Unless they say otherwise, they train 8 iterations on one rank,
save every second and evaluate every fourth."""

from tests.gpu.conformance.edits import TRACKER, all_of, go_back_to, move, remove, write
from tests.gpu.conformance.scenario import Start, scenario

KILLED = Start(at={6: "kill"})
CANCELLED = Start(at={4: "cancel"})
SHRUNK = Start(at={5: "lose_gpu"})
HALF = Start("--exit-interval 4")
REJECTED = Start("--no-such-flag", fails=True)
ROLLING = "--non-persistent-ckpt-type global --non-persistent-save-interval 3 --save-interval 4"
TP2 = "--tensor-model-parallel-size 2"
# Without dropout, one rank computes the same bits as two, since it adds the same two gradients.
NO_DROPOUT = "--hidden-dropout 0 --attention-dropout 0"
# The emulator cannot share a GPU's memory with another process.
ASYNCHRONOUS = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm"
FORK = {"habits": "is_a_fork_with_own_files", "snapshots": False}

IN_CI = {
    "a fork's loop saves a file through native code": scenario(
        Start(at={5: "kill", 6: "cancel"}),
        Start(),
        flags="--fork 7 --save-interval 4 --train-iters 12",
        intended="unseen_files",
        says="was reset after iteration",
        **FORK,
    ),
    "cleanup code in a dry run and a recovery": scenario(
        Start(at={6: "kill"}, dry_run=True),
        habits="makes_a_gloo_group has_an_exit_handler uploads_in_a_thread cleans_up_in_finally",
        ranks=2,
        intended="own_files",
    ),
    "an optimizer reset holds once": scenario(
        HALF,
        Start("--no-load-optim", at={8: "kill"}, equivalent=Start("--no-load-optim")),
        intended="orders_hold_once",
    ),
    "the tracker is edited after a cancel": scenario(
        Start(at={6: "cancel_in_a_long_step"}),
        Start(edit=go_back_to(4)),
        flags="--save-interval 4 --train-iters 16",
        intended="more_is_saved newer_state_moves_aside exit_code_18",
    ),
    "a kill switch": scenario(
        Start(edit=write("stop")), Start(edit=remove("stop")), habits="has_a_kill_switch"
    ),
    "a finished run is evaluated": scenario(Start(), Start("--skip-train --ckpt-step 4")),
    "the blend is edited before a failure": scenario(
        Start(at={3: "edit_blend", 6: "kill"}, equivalent=Start(at={3: "edit_blend"})),
        intended="edits_wait",
    ),
    "an error runs the handlers of its rank": scenario(
        Start(at={6: "raise_error"}),
        habits="has_an_exit_handler has_an_exception_hook cleans_up_in_finally",
    ),
    "a script takes its rank from mpirun": scenario(
        Start(fails=True, equivalent=REJECTED),
        habits="takes_its_rank_from_mpi",
        ranks=2,
        intended="refusals",
        says="WORLD_SIZE=2",
    ),
    "a kill during an asynchronous save": scenario(
        Start(at={6: "stall_saves", 12: "kill"}),
        flags=f"{ASYNCHRONOUS} --train-iters 12 --save-interval 6 --save-retain-interval 6",
        intended="substitutes",
    ),
}

BRIDGE = {
    "Bridge recovers in place": scenario(KILLED, ranks=2, bridge=True, in_place=True),
    "Bridge goes back with most_recent_k": scenario(
        Start("--exit-interval 6"),
        Start(edit=go_back_to(4)),
        flags="--most-recent-k 2",
        bridge=True,
    ),
    "Bridge's last callback after a cancel": scenario(
        Start(at={3: "cancel"}),
        Start(),
        habits="publishes_in_a_callback",
        flags="--save-interval 1",
        bridge=True,
    ),
    "Bridge's last callback after a warning signal": scenario(
        Start(at={4: "warn"}), habits="publishes_in_a_callback", bridge=True
    ),
    "Bridge's text tracker is edited": scenario(HALF, Start(edit=write(TRACKER, "2")), bridge=True),
    "Bridge is killed in a save": scenario(
        Start(at={6: "kill_in_save"}),
        flags="--most-recent-k 1",
        habits="publishes_in_a_callback",
        bridge=True,
    ),
}

TWO_NODES = {
    "two nodes keep their random states through a cancel": scenario(CANCELLED, Start(), nodes=2),
    "two nodes recover in place": scenario(KILLED, nodes=2, in_place=True),
    "two nodes are cancelled and go back": scenario(CANCELLED, Start("--ckpt-step 2"), nodes=2),
    "two nodes leave the export to rank 0": scenario(habits="leaves_the_export_to_rank_0", nodes=2),
    "two nodes evaluate between two jobs": scenario(HALF, Start("--skip-train"), Start(), nodes=2),
    "two nodes reset the optimizer and clean up": scenario(
        HALF, Start("--no-load-optim"), habits="cleans_up_in_finally", nodes=2
    ),
}

SIGNALS = {
    "a script handles SIGTERM": scenario(CANCELLED, habits="handles_sigterm"),
    "Megatron's signal handler exits through cleanup code": scenario(
        CANCELLED,
        flags="--exit-signal-handler --save-interval 100",
        habits="has_an_exit_handler cleans_up_in_finally",
    ),
    "Ctrl-C runs cleanup code": scenario(
        Start(at={4: "interrupt"}), habits="has_an_exit_handler cleans_up_in_finally"
    ),
    "a handler of SIGTERM saves and exits": scenario(
        Start(at={4: "cancel_in_a_long_step"}),
        Start(),
        habits="saves_on_sigterm",
        flags="--save-interval 100 --train-iters 16",
        intended="sigterm_saves_first",
    ),
    "a handler of SIGTERM exits in an endless step": scenario(
        Start(at={4: "cancel_in_an_endless_step"}), Start(), habits="handles_sigterm"
    ),
    "SIGTERM in a long step": scenario(
        Start(at={4: "cancel_in_a_long_step"}),
        flags="--exit-signal-handler --save-interval 100",
        snapshot_interval=100,
    ),
}

EXITS = {
    "a script fails after training": scenario(
        Start(fails=True), habits="fails_after_training", intended="exit_codes_of_failures"
    ),
    "a script calls os._exit after training": scenario(habits="exits_hard_after_training", ranks=2),
    "a kill switch ends a queued job": scenario(
        HALF, Start(edit=write("stop")), Start(edit=remove("stop")), habits="stops_before_training"
    ),
    "a script leaves files open": scenario(habits="leaves_files_open"),
    "a process uploads at the exit": scenario(habits="uploads_in_a_process"),
    "a program uploads in the background": scenario(habits="uploads_in_a_program"),
    "a script stops early without a save": scenario(
        Start(edit=write("stop")), habits="has_a_kill_switch", flags="--save-interval 3", ranks=2
    ),
    "a kill in the last evaluation": scenario(
        Start(at={8: "kill_in_test"}, edit=write("blend.txt", "web")), flags="--save-interval 3"
    ),
}

SAVING = {
    "a recovery repeats a rolling save": scenario(Start(at={7: "kill"}), flags=ROLLING),
    "a kill in the save of a retained iteration": scenario(
        Start(at={4: "kill_in_save"}), flags="--save-retain-interval 4"
    ),
    "a kill in the last save": scenario(
        Start(at={8: "kill_in_save"}), flags="--save-retain-interval 4", intended="retention_waits"
    ),
    "a save switch with retention": scenario(
        Start(at={5: "kill"}), habits="has_a_save_switch", flags="--save-retain-interval 4"
    ),
    "a script prunes its checkpoints": scenario(Start(at={7: "kill"}), habits="prunes_checkpoints"),
    "a script links its newest checkpoint": scenario(
        KILLED, habits="links_its_newest_checkpoint", flags="--save-retain-interval 4"
    ),
    "checkpoints without the optimizer": scenario(
        Start("--no-save-optim", equivalent=Start()),
        intended="full_checkpoints",
        says="--no-save-optim: Switched off",
    ),
}

LOADING = {
    "a rolling checkpoint is the newest": scenario(
        Start(at={8: "cut_power"}), Start(), flags=ROLLING
    ),
    "a script fine-tunes unless --save exists": scenario(
        HALF, Start(edit=move("saved", "base")), habits="resumes_if_save_exists"
    ),
    "newer checkpoints are deleted and the seed changes": scenario(
        HALF,
        Start("--seed 43 --no-load-rng", edit=all_of(remove("saved/iter_0000004"), go_back_to(2))),
    ),
    "a checkpoint is required and missing": scenario(
        Start("--exit-on-missing-checkpoint", fails=True), Start()
    ),
    "a rollback skips iterations": scenario(
        HALF, Start("--iterations-to-skip 3 4", edit=go_back_to(2), at={8: "kill"})
    ),
    "a pretrained checkpoint through a requeue": scenario(
        HALF,
        Start(
            "--pretrained-checkpoint base --exit-interval 4",
            at={2: "kill"},
            edit=move("saved", "base"),
        ),
        Start("--pretrained-checkpoint base"),
    ),
    "a finished run is started again": scenario(
        Start(edit=write("blend.txt", "web")),
        Start(),
        habits="continues_after_training",
        intended="finished_runs_stay",
    ),
    "the blend and the batch size change at a resume": scenario(
        HALF,
        Start(
            "--global-batch-size 4 --override-opt-param-scheduler",
            edit=write("blend.txt", "1 web 1 code"),
            at={8: "kill"},
        ),
    ),
    "the model's flags come from the checkpoint": scenario(
        HALF, Start("--use-checkpoint-args", at={8: "kill"})
    ),
    "a script stages its --load": scenario(
        HALF,
        Start("--load staged", edit=move("saved", "base")),
        habits="stages_its_checkpoint",
        is_misread=True,
        says=r"(?s)begins after iteration 4(?!.*No snapshots)",
    ),
    "a run continues in another folder": scenario(
        HALF, Start("--save saved2 --exit-interval 6"), Start("--save saved2 --load saved2")
    ),
    "the legacy format goes back": scenario(
        HALF, Start(edit=go_back_to(2), at={6: "kill"}), flags="--ckpt-format torch"
    ),
    "fine-tuning would overwrite the run": scenario(
        HALF, Start("--finetune"), intended="newer_state_moves_aside", says="is now .*/release"
    ),
}

HABITS = {
    "harmless handlers keep the recovery in place": scenario(
        KILLED, habits="records_errors_for_torchrun reports_exceptions", ranks=2, in_place=True
    ),
    "a script converts exceptions": scenario(KILLED, habits="converts_exceptions", ranks=2),
    "a script executes itself": scenario(KILLED, habits="executes_itself"),
    "a script checks its GPU and patches": scenario(
        KILLED, habits="checks_its_gpu rewrites_megatrons_source"
    ),
    "a spare beside native code": scenario(habits="writes_through_native_code", spares=1),
    "a script changes its directory": scenario(
        HALF, Start(), habits="counts_its_starts changes_its_directory"
    ),
    "a temporary folder and a watchdog thread": scenario(
        KILLED, habits="stages_in_a_temporary_folder has_a_watchdog", ranks=2
    ),
    "a script prepares its data with a program": scenario(
        Start(dry_run=True), habits="prepares_with_a_program"
    ),
    "a script counts restarts": scenario(
        HALF, Start(), habits="prepares_unless_restarted", intended="more_starts"
    ),
    "loader workers and an alarm": scenario(
        KILLED, habits="sets_an_alarm", flags="--num-workers 1", ranks=2
    ),
    "Apex is missing": scenario(
        Start("--apex", equivalent=Start()),
        habits="has_a_flag_for_apex",
        intended="missing_switches",
        says="fusion: Set",
    ),
}

LAYOUTS = {
    "a GPU is lost for good": scenario(SHRUNK, flags=NO_DROPOUT, ranks=2, intended="fewer_gpus"),
    "a run resumes on more GPUs": scenario(HALF, Start(ranks=2, at={8: "kill"})),
    "a run resumes with another TP size": scenario(HALF, Start(TP2, ranks=2, at={8: "kill"})),
}

OWN_STATE = {
    "a fork's loop saves a file through Python": scenario(
        Start(at={5: "kill", 6: "cancel"}),
        Start(),
        flags="--fork 6 --save-interval 4 --train-iters 12",
        **FORK,
    ),
    "a fork's save has a child write a file": scenario(
        Start(at={6: "cancel"}),
        Start(),
        flags="--fork 2 --save-interval 5 --train-iters 12",
        ranks=2,
        intended="more_is_saved",
        **FORK,
    ),
    "a registered average survives a kill before the first save": scenario(
        Start(at={4: "kill"}),
        habits="registers_the_average_that_it_saves",
        flags="--save-interval 8",
        intended="early_save",
    ),
    "a copy of the saving code gets snapshots after a save": scenario(
        Start(at={8: "kill"}),
        habits="has_a_copy_of_the_saving_code",
        flags="--save-interval 3",
        says="(?s)no save has shown.*added no file",
    ),
    "an external loader through a kill": scenario(KILLED, habits="has_an_external_loader"),
    "a loader that only saves through a cancel and a kill": scenario(
        CANCELLED,
        Start(at={12: "kill"}),
        habits="has_a_loader_that_only_saves",
        flags="--train-iters 12",
        snapshots=False,
    ),
    "going back keeps the earlier curves": scenario(
        Start("--exit-interval 7", at={6: "kill"}),
        Start("--iterations-to-skip 3 --exit-interval 6", edit=go_back_to(2)),
        habits="writes_tensorboard",
        intended="curves_are_trimmed",
    ),
    "an optimizer reset in the container holds once": scenario(
        HALF,
        Start(edit=write("reset"), at={8: "kill"}, equivalent=Start(edit=write("reset"))),
        habits="edits_its_container",
        intended="orders_hold_once",
    ),
}

IN_CHAOS = BRIDGE | TWO_NODES | SIGNALS | EXITS | SAVING | LOADING | HABITS | LAYOUTS | OWN_STATE
