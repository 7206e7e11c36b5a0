"""Jobs that repeat a step with a suspect result."""

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.jobs import kill

FLAGS = SMALL, TUNED, LOCAL_LAYERS
SAVES = "--save saved --save-interval 100"


def wrong(step, replica=0, **args):
    return kill(step, "forward", replica, kind="nan_loss", args=args)


def drift_apart():
    """A patch: rank 1 edits its weights in step 5 of the first plan, as no other replica does."""
    from everstep.trainer.features.hangs.faults import RankFaults

    def edit(self, step, weights):
        if (self._assignment.plan.generation, self._assignment.rank, step) == (1, 1, 5):
            weights().detach().add_(0.01)

    RankFaults.is_idle, RankFaults.flip_bit = False, edit


def anomalies(job):
    fields = "step", "diagnosis", "action", "device"
    return [tuple(each[name] for name in fields) for each in job.entries("anomaly")]


def saved_iteration(job):
    return int((job.folder / "saved/latest_checkpointed_iteration.txt").read_text())
