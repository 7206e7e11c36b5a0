"""What is raised about files of data."""


class DataError(ValueError):
    """Files of data cannot be used, or changed while a job read them; the message names the file
    and what is wrong with it."""


class Unreadable(DataError):
    """From some place on, a file is not of its format."""
