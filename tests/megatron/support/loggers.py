"""Turns on Megatron's loggers, and reads what W&B has stored."""

import json
import threading

LOGGERS = """--tensorboard-dir curves --wandb-project tests --wandb-exp-name one
--wandb-save-dir ."""


def _records(path):
    """The records in W&B's offline file, which is a log of LevelDB's after 7 bytes of its own."""
    from wandb.proto.wandb_internal_pb2 import Record

    content, at, record, block = path.read_bytes(), 7, b"", 1 << 15
    while at < len(content):
        size, kind = int.from_bytes(content[at + 4 : at + 6], "little"), content[at + 6]
        record, at = record + content[at + 7 : at + 7 + size], at + 7 + size
        at += -at % block if -at % block < 7 else 0
        if kind in (1, 4):
            yield Record.FromString(record)
            record = b""


def _values(items):
    return [(it.key or it.nested_key[0], json.loads(it.value_json)) for it in items]


def history(path):
    """The rows in an offline file of W&B."""
    return [row for it in _records(path) if (row := dict(_values(it.history.item)))]


def incidents(path):
    """Each line about an incident that an offline file of W&B sets in the run's summary."""
    values = (value for it in _records(path) for value in _values(it.summary.update))
    return [text for key, text in values if key.startswith("incidents/")]


def await_first_goodput():
    """Hold each plan until its thread has read the run, which may outlast a few tiny iterations."""
    from everstep.trainer.features.metrics.run_follower import RunFollower

    start, poll = RunFollower.start, RunFollower.poll
    has_read = threading.Event()

    def start_and_wait(*args):
        has_read.clear()
        start(*args)
        has_read.wait()

    def poll_and_tell(*args):
        has_worked = poll(*args)
        has_read.set()
        return has_worked

    RunFollower.start, RunFollower.poll = start_and_wait, poll_and_tell
