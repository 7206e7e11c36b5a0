"""The error that reading a script and converting weights share."""


class InputRefused(ValueError):
    """A script, model or checkpoint cannot be used. The message has the reason and the remedy."""
