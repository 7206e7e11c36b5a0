"""The error for a model that everstep cannot work with."""


class ModelRefused(ValueError):
    """An error for a model that cannot be trained. It names the tensor or field, and the remedy."""
