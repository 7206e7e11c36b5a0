"""Megatron's scheduler continues a migrated run at the learning rates of the frozen loop."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from frozen_runs import LAST, RELEASED
from msgspec.structs import replace

from everstep.trainer.model.megatron_import import import_megatron
from everstep.trainer.tools.migration.manifest import read_manifest
from everstep.trainer.tools.migration.training import Training
from tests.released.checks import steps_of

CASES = json.loads((RELEASED / "3f491d9/schedules.json").read_text())
"""Settings as 0.9.0 stored them, with its count of samples and its next learning rates."""
WITH_RATES = [
    path for path in sorted(RELEASED.glob("*/*.steps.jsonl")) if "learning_rate" in path.read_text()
]


def next_rates(training, steps):
    """Return the rate of each group of parameters, in each of the next steps."""
    import_megatron()
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

    flags = dict(line.partition(" ")[::2] for line in training.flags())
    state = training.scheduler()
    batch = training.train["global_batch_size"]
    groups = training.optimizer()["param_groups"]
    scheduler = OptimizerParamScheduler(
        SimpleNamespace(param_groups=groups),
        *(0.0, float(flags["--lr"]), float(flags["--min-lr"])),
        int(flags.get("--lr-warmup-iters", 0)) * batch,
        int(flags.get("--lr-decay-iters", 1)) * batch,
        *(flags["--lr-decay-style"], 0.0, 0.0, 1, "constant"),
        use_checkpoint_opt_param_scheduler="--use-checkpoint-opt-param-scheduler" in flags,
        wsd_decay_steps=int(flags.get("--lr-wsd-decay-iters", 0)) * batch,
        lr_wsd_decay_style=flags.get("--lr-wsd-decay-style"),
    )
    scheduler.load_state_dict(state)
    rates = []
    for _ in range(steps):
        rates += [group["lr"] for group in groups if group["wd_mult"]]
        scheduler.step(batch)
    return rates


@pytest.mark.parametrize("name", CASES)
def test_schedule_continues_as_in_the_last_release(name):
    case = CASES[name]
    stored = read_manifest(str(RELEASED / "3f491d9/runs/dense" / LAST))
    training = Training(replace(stored, settings=case["settings"]))
    assert training.samples == case["samples"]
    assert next_rates(training, 6) == pytest.approx(case["rates"])


@pytest.mark.parametrize(
    "steps",
    WITH_RATES,
    ids=lambda path: f"{path.parent.name}-{path.stem}",
)
def test_stored_run_continues_at_the_rate_of_its_next_step(steps):
    (checkpoint,) = (steps.parent / "runs" / Path(steps.stem).stem).glob("checkpoints/*")
    training = Training(read_manifest(str(checkpoint)))
    assert next_rates(training, 1) == pytest.approx([steps_of(steps)[0]["learning_rate"]])
