"""Jobs with awkward habits in which nothing fails.

Each rank must start the script once, the journal must have no recovery, ban or blame, and the files
and results must be torchrun's. EVERSTEP_SEED gives the first of the 40 seeds.
"""

import os
from collections import Counter
from contextlib import nullcontext
from itertools import combinations
from random import Random

import pytest

from tests.gpu.conformance import launchers
from tests.gpu.conformance.comparison import saved_iteration
from tests.gpu.conformance.edits import download
from tests.gpu.conformance.healthy import check_healthy, check_spike
from tests.gpu.conformance.neighbors import watcher
from tests.gpu.conformance.scenario import Start, scenario

SEEDS = 40
FIRST_SEED = int(os.environ.get("EVERSTEP_SEED") or 0)
WARM_UP = 288
"""The iterations that the spike detector needs by default."""

SPIKY = ("has_heavy_tailed_data", "has_a_private_generator")
FRAGILE = (
    "has_a_shuffle_buffer",
    "counts_its_tokens",
    "overwrites_a_csv_file",
    "uploads_while_it_trains",
)
REPORTS = "writes_reports_under_save"
OF_THE_SCRIPT = (*SPIKY, *FRAGILE, REPORTS)
UNDER_SAVE = (REPORTS, "watcher", "downloaded base")
STOPS = ("SIGTERM", "SIGTERM with handler")
HABITS = {*OF_THE_SCRIPT, *UNDER_SAVE, *STOPS}

IN_CI = {
    "spikes with default settings": {*SPIKY, *FRAGILE, "SIGTERM", "defaults"},
    "a stop among foreign files": {*UNDER_SAVE, "SIGTERM with handler"},
}
ORDINARY = {
    "logs and locks": scenario(habits="claims_a_new_output_folder logs_to_sqlite tees_its_output"),
    "processes and signals": scenario(
        habits="terminates_its_monitors keeps_a_pool_of_processes profiles_on_a_signal"
    ),
    "an export": scenario(habits="exports_after_each_save", snapshots=False),
    "the best model": scenario(habits="saves_its_best_model_elsewhere"),
    "the best model at a stop": scenario(
        Start(at={5: "cancel"}),
        habits="saves_its_best_model_elsewhere",
        flags="--exit-signal-handler --save-interval 100 --train-iters 30",
    ),
    "ranks that differ": scenario(
        habits="has_caches_for_each_rank evaluates_on_rank_0_alone", ranks=2, settings=None
    ),
}
SPIKE = {
    "flags": "--train-iters 34 --save-interval 17",
    "settings": ("spike.window=16",),
    "spike": 28,
}
SURGERY = {
    "clamped": scenario(habits="clamps_its_weights"),
    "clamped in shards": scenario(
        habits="clamps_its_weights", flags="--bf16 --use-distributed-optimizer", ranks=2
    ),
    "one weight pruned": scenario(habits="prunes_its_smallest_weight", flags="--bf16"),
    "one sign changed": scenario(habits="negates_one_weight"),
    "masters shrunk": scenario(habits="shrinks_its_masters", flags="--bf16", ranks=2),
    "moments reset": scenario(habits="resets_its_moments"),
    "swapped for evaluations": scenario(
        habits="evaluates_halved_weights", flags="--eval-interval 2"
    ),
    "seeded": scenario(habits="seeds_each_microbatch has_heavy_tailed_data", **SPIKE),
    "a temporary hook": scenario(habits="scales_one_call_of_the_model", **SPIKE),
    "noise in a spike": scenario(habits="draws_noise_in_a_layer has_heavy_tailed_data", **SPIKE),
}


def traits_of(seed):
    """Return a job's habits, and what else sets it apart."""
    random = Random(seed)
    traits = {each for each in (*SPIKY, *FRAGILE) if random.random() < 0.55}
    # These may cost the snapshots, without which everstep has fewer ways to do harm.
    traits |= {each for each in UNDER_SAVE if random.random() < 0.35}
    traits.add((*STOPS, "no stop")[seed % 3])
    traits.add(random.choices(["one rank", "two ranks", "a spare"], [6, 1, 1])[0])
    if random.random() < 0.3:
        traits.add("no regular save")
    if seed % 8 == 0:
        traits |= {"defaults", random.choice(SPIKY)}
    return traits


def healthy_job(traits, seed, base):
    spike = Random(seed).randint(8, 17) + (WARM_UP if "defaults" in traits else 18)
    stop = {spike + 7: "cancel"} if traits & {*STOPS} else {}
    interval = 1000 if "no regular save" in traits else spike // 10 * 5
    flags = f"--train-iters {spike + (50 if stop else 8)} --save-interval {interval}"
    flags += f" --eval-interval {spike - 1} --lr-decay-style constant"
    if "two ranks" not in traits:
        flags += " --global-batch-size 1"
    if "SIGTERM with handler" in traits:
        flags += " --exit-signal-handler"
    if base:
        flags += " --load base --override-opt-param-scheduler"
    return scenario(
        Start(at=stop, edit=base and download(base, "base")),
        habits=" ".join(each for each in OF_THE_SCRIPT if each in traits),
        flags=flags,
        ranks=2 if "two ranks" in traits else 1,
        spares=int("a spare" in traits and "defaults" not in traits),
        settings=None if "defaults" in traits else ("spike.window=16",),
        neighbor=watcher if "watcher" in traits else nullcontext,
        snapshots=not traits & {*UNDER_SAVE},
        spike=spike,
    )


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    job = scenario(flags="--global-batch-size 1 --save-interval 1 --exit-interval 1")
    launchers.play(job, launchers.torchrun, folder)
    return folder / "job/saved"


@pytest.mark.parametrize(
    ("traits", "seed"),
    [pytest.param(traits, 0, id=name) for name, traits in IN_CI.items()]
    + [
        pytest.param(traits_of(seed), seed, id=str(seed), marks=pytest.mark.chaos)
        for seed in range(FIRST_SEED, FIRST_SEED + SEEDS)
    ],
)
def test_a_healthy_job_loses_nothing(traits, seed, request, tmp_path):
    base = request.getfixturevalue("base") if "downloaded base" in traits else None
    job = healthy_job(traits, seed, base)

    seen = check_healthy(job, tmp_path)

    if traits & {*SPIKY}:
        check_spike(job, tmp_path)
    # Only a file that a rank writes with its saves may cost the save that torchrun lacks too.
    if not traits >= {"SIGTERM", REPORTS}:
        assert saved_iteration(seen) == seen["last iteration", ""]


@pytest.mark.chaos
@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_habits_work_as_under_torchrun(name, tmp_path):
    check_healthy(ORDINARY[name], tmp_path)


@pytest.mark.chaos
@pytest.mark.parametrize("name", SURGERY)
def test_a_scripts_own_edits_are_taken_for_no_fault(name, tmp_path):
    check_healthy(SURGERY[name], tmp_path)
    if SURGERY[name].spike:
        check_spike(SURGERY[name], tmp_path)


@pytest.mark.chaos
def test_sigterm_to_two_nodes_starts_no_rank_again(tmp_path):
    job = scenario(Start(at={5: "cancel"}), flags="--train-iters 60 --exit-signal-handler", nodes=2)
    check_healthy(job, tmp_path)


def test_the_seeds_cover_every_pair_of_habits():
    jobs = [traits_of(seed) for seed in range(SEEDS)]
    pairs = Counter(pair for traits in jobs for pair in combinations(sorted(traits), 2))
    assert [pair for pair in combinations(sorted(HABITS), 2) if not pairs[pair]] == [STOPS]
    assert set().union(*jobs) >= {"defaults", "two ranks", "a spare", "no regular save"}


def test_the_jobs_in_ci_have_every_habit():
    assert set().union(*IN_CI.values()) >= HABITS
