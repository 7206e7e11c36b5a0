"""Parses a command line as torchrun does.

Importing torch takes seconds, so `parse_usual` knows the options that all versions have. For other
lines, `elastic.allocation.torchrun` runs this file in a subprocess, which asks torchrun's parser.
It reads the arguments of `parse` as JSON, and prints the result as its last line.
"""

from __future__ import annotations

import json
import os
import re
import sys
from argparse import REMAINDER, ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from pkgutil import resolve_name
from typing import Any, NoReturn

OF_NVRX = re.compile(
    r"--(ft[-_][-\w]+|(term|workers[-_]stop)[-_]timeout|restart[-_]policy"
    r"|fault-tol-cfg-path|ignore-missing-fault-tol-cfg)"
)
"""The options that any release of NVRx's ft_launcher adds to torchrun's."""
USUAL: dict[str, dict[str, Any]] = {
    "--nnodes --nnode": {},  # Many scripts have this abbreviation.
    "--nproc-per-node": {},
    "--node-rank": {"type": int},
    "--master-addr": {},
    "--master-port": {"type": int},
    "--local-addr": {},
    "--rdzv-backend": {},
    "--rdzv-endpoint": {},
    "--rdzv-id": {},
    "--rdzv-conf": {},
    "--standalone": {"action": "store_true"},
    "--max-restarts": {"type": int},
    "--monitor-interval": {"type": float},
    "--start-method": {"choices": ("spawn", "fork", "forkserver")},
    "--role": {},
    "--module -m": {"action": "store_true"},
    "--no-python": {"action": "store_true"},
    "--run-path": {"action": "store_true"},
    "--log-dir": {},
    "--redirects -r": {},
    "--tee -t": {},
    "--local-ranks-filter": {},
}
"""The arguments of `add_argument` by an option's names, which may also have underscores."""


class _Parser(ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


def parse(words: Sequence[str], own: Mapping[str, bool]) -> dict[str, Any]:
    """Parse the arguments `words` with torchrun's parser, and return `CommandLine`'s fields.

    `own` has the options that everstep adds to torchrun's, and says whether each takes a value.
    """
    torchrun = resolve_name("torch.distributed.run:get_args_parser")()
    return _parse_with(torchrun, words, own)


def parse_usual(words: Sequence[str], own: Mapping[str, bool]) -> dict[str, Any] | None:
    """Return what `parse` would, without importing torch, or None if only torch can tell."""
    # What an abbreviation means depends on the other options of the installed version.
    torchrun = ArgumentParser(allow_abbrev=False)
    for names, how in USUAL.items():
        name, *others = names.split()
        spellings = dict.fromkeys([name, f"--{name[2:].replace('-', '_')}", *others])
        torchrun.add_argument(*spellings, **how)
    torchrun.add_argument("training_script")
    torchrun.add_argument("training_script_args", nargs=REMAINDER)
    line = _parse_with(torchrun, words, own)
    # argparse takes an unknown option for the script if its value has a space.
    is_in_doubt = "error" in line or line["unknown"] or line["script"][0].startswith("-")
    return None if is_in_doubt else line


def _parse_with(
    torchrun: ArgumentParser, words: Sequence[str], own: Mapping[str, bool]
) -> dict[str, Any]:
    # Options that are not given stay None, instead of getting torchrun's defaults.
    unset = Namespace(**dict.fromkeys(vars(torchrun.parse_args(["script"]))))
    parser = _Parser(parents=[torchrun], add_help=False, conflict_handler="resolve")
    parser.allow_abbrev = torchrun.allow_abbrev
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
