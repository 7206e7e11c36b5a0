"""The pages of settings, from the same schema as `everstep config`."""

from docs.reference.text import blocks, general, note, prose, table
from everstep.trainer.config.frozen_notes import FROZEN
from everstep.trainer.config.schema import FOR_USERS, RECORDED, Setting, with_entries
from everstep.trainer.config.scopes import Kind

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
[with `--set` or in a job file](configuration.md). An alias is accepted wherever the name is.
"""
FILLED_IN = f"""
## {RECORDED}

These record what everstep found out about your script. You meet them in the job file of a dry run,
and do not need to set them. `everstep config` prints their defaults and limits.
"""
FROZEN_INTRODUCTION = """
# Settings of the frozen loop

[This loop](own-loop/index.md) has most of the [general settings](settings.md), and many of its own.
`everstep config --loop everstep` prints them all.

## General settings that differ
"""
FROZEN_ONLY = """
## Its own settings

Megatron's loop rejects these, or takes them from its flags, except where noted. Unless you pass
`--loop megatron`, `--set` with one of them
[selects the frozen loop](own-loop/index.md#how-the-default-loop-is-chosen). A name such as
`train.stages[].path` is a key in each entry of a list.
"""


def page() -> str:
    """Return the Markdown of settings.md."""
    entries = [
        _entry(each, general(each.meaning), each.megatron_default or each.default)
        for each in with_entries()
        if each.part == FOR_USERS
    ]
    recorded = [
        (f"`{each.name}`", general(each.meaning))
        for each in with_entries()
        if each.part == RECORDED
    ]
    return blocks(
        INTRODUCTION,
        USUAL_LIMITS,
        f"## {FOR_USERS}",
        *entries,
        FILLED_IN,
        table(["Setting", "Meaning"], recorded),
    )


def frozen_page() -> str:
    """Return the Markdown of own-loop/settings.md."""
    differences, rejected, own = [], [], []
    for each in with_entries():
        if each.part == FROZEN:
            # The advice for a list covers its entries.
            has_advice = "[]" not in each.name and each.scope.kind is not Kind.MEGATRON
            advice = prose(each.scope.advice) if has_advice else ""
            own.append(f"{_entry(each, prose(each.meaning), each.default)} {advice}".rstrip())
        elif each.scope.rejected_by:
            if not each.name.startswith("megatron."):
                rejected.append(f"`{each.name}`")
        else:
            default = f"`{each.default}`" if each.megatron_default else ""
            difference = "It is ignored." if each.scope.is_ignored else note(each.meaning)
            if default or difference:
                differences.append((f"`{each.name}`", default, difference))
    return blocks(
        FROZEN_INTRODUCTION,
        f"It rejects {', '.join(rejected)} and the section `megatron`.",
        table(["Setting", "Other default", "Other meaning"], differences),
        FROZEN_ONLY,
        USUAL_LIMITS,
        *own,
    )


def _entry(setting: Setting, meaning: str, default: str) -> str:
    default = {
        "required": "This setting is required.",
        "derived": "The default follows from other settings.",
    }.get(default, f"Default: `{default}`.")
    allowed = setting.allowed
    for long, short in SHORT_FORMS.items():
        allowed = allowed.replace(long, short)
    return blocks(
        f"### `{setting.name}`",
        f"Alias: `{setting.alias}`" if setting.alias else "",
        meaning,
        f"{default} Allowed: {prose(allowed)}.",
    )
