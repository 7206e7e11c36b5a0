"""What the hooks have corrected in this process, and the plain command would get wrong."""

from __future__ import annotations

from typing import Final

OTHER_SAVE: Final = "the script chooses another --save each time"
NO_BASE_MODEL: Final = "the script does not load its base model once --save exists"

made: Final[set[str]] = set()
has_seen_load_flags = False
"""Whether the script has got far enough to show if it loads its base model."""


def why_needed(step: int) -> str:
    """Return why a run that is in `step` would not continue without them, or ""."""
    # A run that has not trained may just as well begin in another folder.
    return min(made if step else made - {OTHER_SAVE}, default="")
