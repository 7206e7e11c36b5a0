"""The `notify` section: the command that tells people and programs what happens to the job."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field, ValidationInfo, field_validator

from everstep.elastic.config.base import LONGEST_TEXT, Seconds, Settings

ShellCommand = Annotated[
    str,
    Field(
        min_length=1,
        max_length=LONGEST_TEXT,
        pattern=r"^[^\x00]*$",
        json_schema_extra={"patternErrorMessage": "a shell command of one or more lines"},
    ),
]


class NotifyConfig(Settings):
    """The user's command for the job's events, and its time limit."""

    command: ShellCommand | None = None
    """Shell command that the leading controller runs in the background when the urgency changes, an
    incident closes, a checkpoint is complete or the job ends. It gets the text of the status on
    standard input.

    EVERSTEP_EVENT is `urgency`, `incident`, `checkpoint`, `end` or `trial`. EVERSTEP_URGENCY is
    `none`, `soon` or `now`, and always `none` for `checkpoint`. EVERSTEP_ROUTINE is 1 for
    `checkpoint`, and for a requeue or a stop that brings no bad news, and is otherwise empty.
    EVERSTEP_SUMMARY is one line for a subject. EVERSTEP_RUN and EVERSTEP_RUN_DIR name the run.
    EVERSTEP_CHECKPOINT and EVERSTEP_ITERATION are empty except in one message for each checkpoint,
    which for the last one may be `end`. Commands for checkpoints run one at a time. Only the newest
    ten wait, and any others are skipped and reported. A job without hooks reports no checkpoints.

    What happens within 10 s makes one message, and a job that is recovering gets two minutes to
    settle. After four messages in an hour, only a higher urgency and the end are told at once, and
    the rest every half hour. A command that exits with an error is reported in the job's output,
    journal and status. Unless its message is routine or a newer one follows, it is tried twice
    more, a minute apart, or 3 s apart once the job has ended. One that times out is not repeated,
    and one that is cut off with its controller runs again.
    The run directory keeps the command in a file that only you can read."""
    timeout_seconds: Seconds = 300.0
    """Seconds after which notify.command gets SIGTERM with its process group, and a second later
    SIGKILL. A job that has ended waits this long for the command, but only 12 s if it was stopped
    early, as by `everstep stop`, a signal or its time limit. Submit longer work as a job of its
    own."""

    @field_validator("*", mode="before")
    @classmethod
    def _reject_unintended(cls, value: Any, info: ValidationInfo) -> Any:
        """Let the command have several lines."""
        return value if info.field_name == "command" else super()._reject_unintended(value, info)
