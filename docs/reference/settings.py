"""The page of settings, from the same schema as `everstep config`."""

from docs.reference.text import blocks, prose, table
from everstep.trainer.config.from_flags import is_derived
from everstep.trainer.config.schema import RECORDED, Setting, with_entries

USUAL_LIMITS = """
Unless a setting says otherwise, a duration is a number of seconds from 0.001 to 10,000,000. Text
may not contain control characters.
"""
SHORT_FORMS = {
    "a number from 0.001 to 10,000,000 s": "a duration",
    "text without control characters": "text",
    "a list in which each entry is text": "a list of texts",
}
"""The limits that many settings share are stated once, in `USUAL_LIMITS`."""
INTRODUCTION = """
# Settings

Your script's flags define the training, and these settings how everstep protects it. Give them
[with `--set` or in a job file](torchrun.md#settings-and-job-files).
"""
FILLED_IN = f"""
## {RECORDED}

These record what everstep found out about your script. You meet them in the job file of a dry run,
and do not need to set them. `everstep config --all` prints their defaults and limits.
"""


def page() -> str:
    """Return the Markdown of settings.md."""
    entries = [_entry(each) for each in with_entries() if not is_derived(each.name)]
    recorded = [(f"`{it.name}`", prose(it.meaning)) for it in with_entries() if is_derived(it.name)]
    return blocks(
        INTRODUCTION,
        USUAL_LIMITS,
        "## Your settings",
        *entries,
        FILLED_IN,
        table(["Setting", "Meaning"], recorded),
    )


def _entry(setting: Setting) -> str:
    default = {
        "required": "This setting is required.",
        "derived": "The default follows from other settings.",
    }.get(setting.default, f"Default: `{setting.default}`.")
    allowed = setting.allowed
    for long, short in SHORT_FORMS.items():
        allowed = allowed.replace(long, short)
    return blocks(
        f"### `{setting.name}`",
        prose(setting.meaning),
        f"{default} Allowed: {prose(allowed)}.",
    )
