"""A patch that replays healthy steps, and what it records."""

import json
from pathlib import Path

REPLAYED, REDONE, REDONE_WITH_LOSS = 2, 4, 5


class Forcing:
    """A handler that replays three steps twice. With `redoes`, it takes two of them for wrong."""

    def __init__(self, redoes):
        self._redoes = redoes

    def may_wait(self, step):
        return True

    def holds_everywhere(self, condition):
        return condition

    def fires(self, step, rise, *, has_own_code):
        return step in (REPLAYED, REDONE, REDONE_WITH_LOSS)

    def step_rose(self, step):
        found = {"why": step.why_impossible, "has_own_code": step.has_own_code}
        if not step.why_impossible:
            replays = [step.replay(), step.replay()]
            found["is_same"] = all(it.readings == step.first.readings for it in replays)
            found["has_untracked_state"] = any(it.has_untracked_state for it in replays)
            found["readings"] = len(step.first.readings)
            if self._redoes and step.number != REPLAYED:
                if step.number == REDONE_WITH_LOSS:
                    step._outputs[0] = [2 * it for it in step._outputs[0]]
                found["why"] = "" if step.redo() else "the redo has failed"
        with Path("replays.jsonl").open("a") as file:
            file.write(json.dumps(found) + "\n")


def force_replays(*, redoes=True):
    from everstep.trainer.features.numerics.replay.taped_steps import TapedSteps

    def init(self, _handler, local, plain=TapedSteps.__init__):
        plain(self, Forcing(redoes), local)

    TapedSteps.__init__ = init


def replays_of(job):
    """A record for each rank and replayed step."""
    return [json.loads(line) for line in (job.folder / "replays.jsonl").read_text().splitlines()]
