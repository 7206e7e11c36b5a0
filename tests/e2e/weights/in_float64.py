"""Runs the models of transformers entirely in float64."""

import pytest
import torch
from torch.overrides import TorchFunctionMode

transformers = pytest.importorskip("transformers")


class AllInFloat64(TorchFunctionMode):
    """Norms, rope and softmax ask for float32 even in a model of float64."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        def wide(each):
            return torch.float64 if each is torch.float32 else each

        function = torch.Tensor.double if function is torch.Tensor.float else function
        return function(*map(wide, args), **{k: wide(v) for k, v in (kwargs or {}).items()})
