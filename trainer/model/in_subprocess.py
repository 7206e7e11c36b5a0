"""Calls a function that needs torch in a subprocess that sees no GPU."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

import msgspec

from everstep.elastic.linux.log_copier import OUTAGES
from everstep.elastic.linux.shared_memory import why_bus_error
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.redaction import redacted
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.model import reader
from everstep.trainer.script import code_archive

Result = TypeVar("Result")


class Inconclusive(InputRefused):
    """An I/O error or a crash of the subprocess, which says nothing about the script."""


def refusal_for(error: BaseException, message: str) -> InputRefused:
    """Convert `error` to an Inconclusive if it is an I/O error, and otherwise to a InputRefused.

    The new exception has the text `message`. The error's causes are checked too, because a library
    may wrap a temporary file system error in its own exception.
    """
    is_io = type(error) in (OSError, TimeoutError) or (isinstance(error, OSError) and error.errno)
    cause = error.__cause__ or error.__context__
    while cause is not None and not is_io:
        is_io = isinstance(cause, OSError) and cause.errno in OUTAGES
        cause = cause.__context__
    return Inconclusive(message) if is_io else InputRefused(message)


def run_in_subprocess(
    function: str, question: bytes, kind: type[Result], doing: str, wrapper: Sequence[str] = ()
) -> Result:
    """Call ``module:function`` with `question` in a subprocess, and return its result as `kind`.

    `doing` describes the work to the user, as in "reading pretrain_gpt.py". Any exception of the
    function is raised as InputRefused. `wrapper` is a command that starts Python.
    """
    refusal, result = msgspec.json.decode(_ask(function, question, doing, *wrapper))
    if refusal:
        refusal = redacted(refusal)
        raise Inconclusive(refusal) if result else InputRefused(refusal)
    return msgspec.convert(result, kind)


def _ask(function: str, question: bytes, doing: str, *wrapper: str) -> bytes:
    activity = doing[:1].upper() + doing[1:]
    say(f"{activity}, which takes a few seconds.", err=True)
    ended = reader.ask(function, question, code_archive.environment(), wrapper)
    answers = [line for line in ended.stdout.splitlines() if line.startswith((b"[null,", b'["'))]
    if ended.returncode or not answers:
        errors = redacted(ended.stderr.decode(errors="replace"))[-2000:]
        errors = why_bus_error(ended.returncode) or errors
        raise Inconclusive(f"{activity} failed with exit code {ended.returncode}:\n{errors}")
    return answers[-1]
