"""The loss mask of a chat data set, which is a second data set in Megatron's format.

PREFIX.marks has a 1 for each token that contributes to the loss, and a 0 for every other token.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from everstep.elastic.config.paths import located
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.record import read_record
from everstep.trainer.tools.data.token_file import TokenFile, open_tokens

MARKS: Final = ".marks"


def open_marks(file: TokenFile) -> TokenFile | None:
    """Open the loss mask of a chat data set. Returns None for plain documents, or raises
    DataError."""
    prefix = f"{file.prefix}{MARKS}"
    record = read_record(file.prefix)
    absent = [name for name in (f"{prefix}.bin", f"{prefix}.idx") if not located(name).exists()]
    if len(absent) == 2 and (record is None or record.marked_tokens is None):
        return None
    if absent:
        raise DataError(
            f"{file.prefix} is a chat data set, but {absent[0]} does not exist. Copy {prefix}.* "
            "along with the data set's other files."
        )
    marks = open_tokens(prefix)
    if not np.array_equal(marks.lengths, file.lengths):
        raise DataError(
            f"{prefix}.idx and {file.prefix}.idx describe different conversations. Copy all files "
            "of the data set again."
        )
    return marks
