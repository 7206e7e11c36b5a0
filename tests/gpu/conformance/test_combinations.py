"""Seeded combinations of habits, flags, layouts and histories. Odd seeds space their snapshots."""

from dataclasses import replace
from random import Random

import pytest

from tests.gpu.conformance.catalog import FORK, NO_DROPOUT, ROLLING, TP2
from tests.gpu.conformance.comparison import check
from tests.gpu.conformance.edits import go_back_to
from tests.gpu.conformance.scenario import Start, scenario

SEEDS = 140
FORK_SEEDS = range(122, SEEDS)
"""Each writer of the fork's files comes twice at each place in the loop."""
HABITS = (
    "cleans_up_in_finally",
    "trains_in_a_with_block",
    "reports_exceptions",
    "records_errors_for_torchrun",
    "has_an_exit_handler",
    "continues_after_training",
    "uploads_in_a_thread",
    "makes_a_gloo_group",
    "checks_its_gpu",
    "writes_through_native_code",
)
MEGATRON_LM_HABITS = ("writes_tensorboard", "edits_its_container")
FLAGS = ("--save-interval 3", "--eval-interval 3", "--eval-iters 0")
MEGATRON_LM_FLAGS = ("--bf16 --use-distributed-optimizer", "--save-retain-interval 6", ROLLING)
ORDERS = (
    "",
    "--no-load-optim",
    "--no-load-rng",
    "--skip-train",
    "--train-iters 9 --override-opt-param-scheduler",
)


def combination(seed):
    random = Random(seed)
    kinds = [on_one_layout, with_an_external_loader, with_a_lost_gpu, with_other_sizes, on_bridge]
    (kind,) = random.choices(kinds, [8, 3, 3, 4, 2])
    chosen = on_a_fork(random, seed) if seed in FORK_SEEDS else kind(random)
    habits = random.sample(HABITS, random.randint(1, 3))
    if not chosen.bridge:
        habits += [each for each in MEGATRON_LM_HABITS if random.random() < 0.3]
    flags = random.sample(FLAGS, random.randint(0, 2))
    if seed % 2 and chosen.snapshots:
        chosen = replace(chosen, snapshot_interval=random.choice((3, 4, 100)))
        # Every save brings a snapshot.
        flags.insert(0, f"--save-interval {random.choice((3, 6))}")
    habits.append(chosen.habits)
    return replace(chosen, habits=" ".join(habits), flags=" ".join([*flags, chosen.flags]))


def on_one_layout(random):
    flags = random.choice(("", *MEGATRON_LM_FLAGS))
    layout = random_layout(random)
    if "ranks" in layout and random.random() < 0.5:
        flags += f" {TP2}"
    return scenario(*random_history(random), flags=flags, **layout)


def on_a_fork(random, seed):
    flags = f"--fork {seed}"
    return scenario(*random_history(random), flags=flags, ranks=random.randint(1, 2), **FORK)


def on_bridge(random):
    flags = random.choice(("", "--most-recent-k 2"))
    return scenario(*random_history(random), flags=flags, bridge=True, **random_layout(random))


def with_an_external_loader(random):
    restores = random.random() < 0.5
    habits = "has_an_external_loader" if restores else "has_a_loader_that_only_saves"
    history = random_history(random)
    return scenario(*history, habits=habits, snapshots=restores, **random_layout(random))


def with_a_lost_gpu(random):
    loss = {random.randint(4, 6): "lose_gpu"}
    history = random.choice([[Start(at=loss)], [Start("--exit-interval 7", at=loss), Start()]])
    return scenario(*history, flags=NO_DROPOUT, ranks=2)


def with_other_sizes(random):
    first, second = random.sample([Start(), Start(ranks=2), Start(TP2, ranks=2)], 2)
    if random.random() < 0.5:
        return scenario(replace(first, at={7: "cut_power"}), second)
    return scenario(replace(first, flags=f"{first.flags} --exit-interval 5"), second)


def random_layout(random):
    return random.choices([{}, {"ranks": 2}, {"nodes": 2}, {"spares": 1}], [14, 4, 1, 1])[0]


def random_history(random):
    iteration = random.randint(5, 8)
    failure = random.choice(["kill", "kill", "raise_error", "kill_in_save"])
    failing = Start(at={iteration: failure}, dry_run=random.random() < 0.2)
    cut_short = Start(at=random.choice([{4: "cancel"}, {iteration: "cut_power"}]))
    histories = [
        [failing],
        [cut_short, Start()],
        [Start("--exit-interval 5"), Start(random.choice(ORDERS))],
        [Start("--save-interval 6"), Start(edit=go_back_to(6))],
    ]
    return random.choices(histories, [5, 2, 2, 1])[0]


@pytest.mark.chaos
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_combination_differs_from_torchrun_only_as_intended(seed, tmp_path):
    check(combination(seed), tmp_path)
