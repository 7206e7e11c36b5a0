"""Jobs whose batches change, and the samples that they have trained on."""

import json
from pathlib import Path

from tests.megatron.support.numbered import SCRIPT, samples

OPTIONS = {"script": SCRIPT, "transformer_engine": True}
TOLERANCE = ["train.batch_tolerance=0.13"]
FIRST_FOR_VALIDATION = 10**6


def trained_on(run):
    """The samples that the script has read for training, by Megatron's consumed samples."""
    read = {}
    for (consumed, _), microbatches in samples(run).items():
        if numbers := {n for each in microbatches for n in each if n < FIRST_FOR_VALIDATION}:
            read[consumed] = numbers
    return read


def forget_abandoned_samples():
    """A patch: new ranks delete the records of the steps that they will do again."""
    from everstep.trainer.features.snapshots.training_state.state import counters
    from everstep.trainer.rank.steps import StepCoordinator

    built = StepCoordinator.model_built

    def forgetting(steps, state):
        built(steps, state)
        consumed = counters().consumed_train_samples
        for file in Path().glob("samples-*.jsonl") if steps._assignment.rank == 0 else ():
            lines = file.read_text().splitlines(keepends=True)
            file.write_text("".join(line for line in lines if json.loads(line)[0][0] < consumed))

    StepCoordinator.model_built = forgetting
