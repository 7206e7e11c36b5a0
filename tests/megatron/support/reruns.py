"""Jobs that repeat a step with a suspect result."""

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.jobs import kill

FLAGS = SMALL, TUNED, LOCAL_LAYERS
SAVES = "--save saved --save-interval 100"


def wrong(step, replica=0, **args):
    return kill(step, "forward", replica, kind="nan_loss", args=args)


def anomalies(job):
    fields = "step", "diagnosis", "action", "device"
    return [tuple(each[name] for name in fields) for each in job.entries("anomaly")]


def saved_iteration(job):
    return int((job.folder / "saved/latest_checkpointed_iteration.txt").read_text())
