"""A program that parses a command line with torchrun's own parser.

The launcher and the agents do not import torch, so `elastic.allocation.torchrun` runs this file in
a subprocess. It reads the arguments of `parse` as JSON, and prints the result as its last line.
"""

from __future__ import annotations

import json
import os
import re
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from torch.distributed.run import get_args_parser

OF_NVRX = re.compile(
    r"--(ft[-_][-\w]+|(term|workers[-_]stop)[-_]timeout|restart[-_]policy"
    r"|fault-tol-cfg-path|ignore-missing-fault-tol-cfg)"
)
"""The options that any release of NVRx's ft_launcher adds to torchrun's."""


class _Parser(ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


def parse(words: Sequence[str], own: Mapping[str, bool]) -> dict[str, Any]:
    """Parse the arguments `words` with torchrun's parser, and return `CommandLine`'s fields.

    `own` has the options that everstep adds to torchrun's, and says whether each takes a value.
    """
    torchrun = get_args_parser()
    # Options that are not given stay None, instead of getting torchrun's defaults.
    unset = Namespace(**dict.fromkeys(vars(torchrun.parse_args(["script"]))))
    parser = _Parser(parents=[torchrun], add_help=False, conflict_handler="resolve")
    parser.add_argument("-h", dest="--help", action="append_const", const=None)
    for option, takes_value in own.items():
        parser.add_argument(option, dest=option, action="append" if takes_value else "append_const")
    # The script's own flags, such as --ft-num-warmup-iters, still stay with the script.
    of_nvrx = dict.fromkeys(filter(OF_NVRX.fullmatch, (word.partition("=")[0] for word in words)))
    for option in of_nvrx:
        is_switch = "ignore-missing" in option
        parser.add_argument(option, dest=option, action="append_const" if is_switch else "append")
    try:
        found, unknown = parser.parse_known_args(words, unset)
    except ValueError as error:
        return {"error": str(error)}
    given = {name: value for name, value in vars(found).items() if value is not None}
    return {
        "script": [given.pop("training_script"), *given.pop("training_script_args")],
        "own": [
            option if value is None else f"{option}={value}"
            for option in own
            for value in given.pop(option, ())
        ],
        "options": {name: str(value) for name, value in given.items() if name[0] != "-"},
        "of_nvrx": [option for option in of_nvrx if option in given],
        "unknown": unknown,
    }


if __name__ == "__main__":
    print(f"\n{json.dumps(parse(*json.load(sys.stdin)))}", flush=True)
    # Python takes a second to shut down once torch is imported.
    os._exit(0)
