"""Turns on Megatron's loggers, and reads what W&B has stored."""

import json

LOGGERS = """--tensorboard-dir curves --wandb-project tests --wandb-exp-name one
--wandb-save-dir ."""


def history(path):
    """The rows in an offline file of W&B, which is a log of LevelDB's after 7 bytes of its own."""
    from wandb.proto.wandb_internal_pb2 import Record

    content, at, record, block = path.read_bytes(), 7, b"", 1 << 15
    while at < len(content):
        size, kind = int.from_bytes(content[at + 4 : at + 6], "little"), content[at + 6]
        record, at = record + content[at + 7 : at + 7 + size], at + 7 + size
        at += -at % block if -at % block < 7 else 0
        if kind in (1, 4):
            items, record = Record.FromString(record).history.item, b""
            if row := {e.key or e.nested_key[0]: json.loads(e.value_json) for e in items}:
                yield row
