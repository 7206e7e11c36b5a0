"""The kinds of refactoring that `megatron/training` has seen since 0.17, as edits of its source.

None changes what a job computes. Each takes the folder of that package.
"""

import ast
import re
import symtable
from textwrap import indent

from tests.gpu.next_megatron import changes

MANAGER = """
class CheckpointManager:
    def save(self, *args, **kwargs):
        from megatron.training.checkpointing import save_checkpoint
        return save_checkpoint(*args, **kwargs)

    def load(self, *args, **kwargs):
        from megatron.training.checkpointing import load_checkpoint
        return load_checkpoint(*args, **kwargs)

    def finalize(self, **kwargs):
        from megatron.training.async_utils import maybe_finalize_async_save
        maybe_finalize_async_save(**kwargs)
"""
TRACED = """
def traced(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)
    return wrapper
"""


def a_wrapper_class(package):
    """As with `CheckpointManager`."""
    (package / "manager.py").write_text(MANAGER)
    loop = package / "training.py"
    _sub(loop, r"^from \.async_utils import maybe.*", "from .manager import CheckpointManager")
    for function in "save_checkpoint", "load_checkpoint", "maybe_finalize_async_save":
        method = re.search("save|load|finalize", function)[0]
        _sub(loop, rf"(?<![\w.]){function}\(", f"CheckpointManager().{method}(")


def an_import_inside_functions(package):
    loop = package / "training.py"
    _sub(loop, r"^    save_checkpoint,\n", "")
    statement = r"\1from .checkpointing import save_checkpoint\n\g<0>"
    _sub(loop, r"^( +)save_checkpoint\(", statement)


def an_import_under_another_name(package):
    loop = package / "training.py"
    _sub(loop, r"^    load_checkpoint,", "    load_checkpoint as load_state,")
    _sub(loop, r"= load_checkpoint\(", "= load_state(")


def a_call_through_the_module(package):
    loop = package / "training.py"
    _sub(loop, r"^from \.async_utils import maybe.*", "from . import async_utils, checkpointing")
    _sub(loop, r"^( +)maybe_finalize_async_save\(", r"\1async_utils.maybe_finalize_async_save(")
    _sub(loop, r"^( +)save_checkpoint\(", r"\1checkpointing.save_checkpoint(")


def a_moved_function(package):
    _move(package, "evaluate", "evaluation")


def a_moved_step(package):
    _move(package, "train_step", "stepping")


def a_moved_module(package):
    """As with the samplers, which were in `megatron/legacy`."""
    (package / "datasets/data_samplers.py").rename(package / "samplers.py")
    _sub(package / "training.py", r"training\.datasets\.data_samplers", "training.samplers")


def a_module_that_becomes_a_package(package):
    """As with `utils`."""
    (package / "async_utils").mkdir()
    source = (package / "async_utils.py").rename(package / "async_utils/queue.py").read_text()
    names = re.findall(r"^def ([a-z]\w+)", source, re.M)
    (package / "async_utils/__init__.py").write_text(f"from .queue import {', '.join(names)}\n")


def an_extracted_function(package):
    loop = package / "training.py"
    _sub(loop, r"= train_step\(", "= _run_step(")
    _append(loop, "def _run_step(*args, **kwargs):\n    return train_step(*args, **kwargs)")


def a_new_decorator(package):
    """As with the spans for OpenTelemetry."""
    loop = package / "training.py"
    _sub(loop, r"^def (train_step|training_log|save_checkpoint_and_time)\(", r"@traced\n\g<0>")
    _sub(loop, r"^import time\n", f"import functools\nimport time\n{TRACED}")


def a_new_parameter(package):
    """As with the config container, which `pretrain` got in front of the others."""
    assert changes.NewFirstParameter("train_step").apply(package)


def a_renamed_helper(package):
    for name in "_set_tensorboard_writer", "get_checkpoint_name":
        assert changes.NewName(name).apply(package)


def a_constant_checkpoint_entry(package):
    """As with `parallel_state`."""
    file = package / "checkpointing.py"
    saving = "state_dict['layout'] = {'tp': mpu.get_tensor_model_parallel_world_size()}"
    _sub(file, r"^( +)state_dict\['checkpoint_version'\] = .*", rf"\g<0>\n\1{saving}")
    loading = "assert state_dict.get('layout', {'tp': 1})['tp'] >= 1"
    _sub(file, r"^( +)set_checkpoint_version\(state_dict.*", rf"\g<0>\n\1{loading}")


def a_successor(function, module):
    """Return the refactoring that leaves `function` only for old callers, and calls a new one."""

    def refactor(package):
        file = package / f"{module}.py"
        _sub(file, rf"^def {function}\(", f"def new_{function}(")
        signature = ast.unparse(_definition(file, f"new_{function}").args)
        body = indent(f"return new_{function}(**locals())", "    ")
        _append(file, f"def {function}({signature}):\n{body}")
        loop = package / "training.py"
        _sub(loop, rf"(?<![\w.])(?<!def ){function}\(", f"new_{function}(")
        if module != "training":
            _append(loop, f"from .{module} import new_{function}")

    return refactor


def _move(package, function, module):
    """Move a function out of the loop's module, which imports it again."""
    loop = package / "training.py"
    lines = loop.read_text().splitlines(keepends=True)
    node = _definition(loop, function)
    part = slice(min(it.lineno for it in [node, *node.decorator_list]) - 1, node.end_lineno)
    source = "".join(lines[part])
    del lines[part]
    symbols = symtable.symtable("".join(lines), loop.name, "exec").get_symbols()
    defined = {it.get_name() for it in symbols if it.is_assigned() or it.is_imported()}
    used = {it.id for it in ast.walk(node) if isinstance(it, ast.Name)} & defined
    # Some of these exist only if an optional package does.
    header = "".join(
        f"try:\n    from .training import {name}\nexcept ImportError:\n    pass\n" for name in used
    )
    (package / f"{module}.py").write_text(f"{header}\n\n{source}")
    loop.write_text("".join(lines))
    _append(loop, f"from .{module} import {function}")


def _definition(file, function):
    return next(
        it for it in ast.parse(file.read_text()).body if getattr(it, "name", "") == function
    )


def _sub(file, pattern, replacement):
    edited, count = re.subn(pattern, replacement, file.read_text(), flags=re.M)
    assert count, pattern
    file.write_text(edited)


def _append(file, source):
    file.write_text(f"{file.read_text()}\n\n{source}\n")
