"""Exceptions about data files."""


class DataError(ValueError):
    """A data file, or a file of a tokenizer or model, cannot be used. The message names it."""


class Unreadable(DataError):
    """A data file is malformed from some position on."""
