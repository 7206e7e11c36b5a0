"""Exceptions about data files."""


class DataError(ValueError):
    """A data file cannot be used, or changed while a job read it. The message names the file."""


class Unreadable(DataError):
    """A data file is malformed from some position on."""
