"""`pretrain_patched.py PATCH FLAGS` runs pretrain_focal.py with functions of Megatron replaced."""

import inspect
import os
import runpy
import signal
import sys
from pathlib import Path

from megatron.core.datasets import utils
from megatron.core.pipeline_parallel import schedules
from megatron.training import training


def define_again(name, namespace, old="", new=""):
    source = inspect.getsource(getattr(training, name))
    assert old in source
    exec(source.replace(old, new), namespace)


def passing_on(plain):
    return lambda *args, **kwargs: plain(*args, **kwargs)


def like_a_patch_library():
    """It wraps functions at once, and replaces `train_step` only after the setup."""
    for name in "train", "training_log", "checkpoint_and_decide_exit", "evaluate":
        setattr(training, name, passing_on(getattr(training, name)))
    training.get_forward_backward_func = passing_on(schedules.get_forward_backward_func)
    set_up = training.setup_model_and_optimizer

    def set_up_and_patch(*args, **kwargs):
        built = set_up(*args, **kwargs)
        define_again("train_step", vars(training))
        return built

    training.setup_model_and_optimizer = set_up_and_patch


def rare_ends():
    """The loop only asks whether to save or exit after every third step."""
    call = "checkpoint_and_decide_exit("
    replace_train(vars(training), f"= {call}", f"= iteration % 3 == 0 and {call}")


def own_loop():
    """The loop calls its step by another name than Megatron's, and dies once in iteration 5."""
    # Without hooks, the script needs this workaround as under torchrun.
    utils.compile_helpers = lambda: None
    copies = dict(vars(training), __name__="own_loop")
    for name in "train_step", "training_log", "checkpoint_and_decide_exit":
        define_again(name, copies)
    step = copies["train_step"]

    def step_or_die(*args, **kwargs):
        with Path("iterations").open("a") as file:
            file.write(str(kwargs["iteration"] + 1))
        if kwargs["iteration"] == 4 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return step(*args, **kwargs)

    copies["own_step"] = step_or_die
    replace_train(copies, " train_step(", " own_step(")


def like_a_framework():
    """It has all of the loop in its own module, and wraps loading without adding state."""
    sys.path.append(str(Path.cwd()))
    import copied_loop
    import megatron.training

    megatron.training.pretrain = copied_loop.pretrain
    copied_loop.load_checkpoint = passing_on(copied_loop.load_checkpoint)


def replace_train(namespace, *change):
    define_again("train", namespace, *change)
    training.train = namespace["train"]


globals()[sys.argv.pop(1)]()
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
