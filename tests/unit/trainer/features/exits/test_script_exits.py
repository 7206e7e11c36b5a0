"""A rank finds the user's cleanup code before it leaves a script, and ends one as Python does."""

import subprocess
import sys
from textwrap import dedent

import pytest

from everstep.elastic.run_files.script_output import Repeats
from everstep.trainer.base.errors import Interrupted
from everstep.trainer.hooks import cleanup
from everstep.trainer.hooks.owners import Owners
from everstep.trainer.script import code_archive

START = """
import contextlib, tempfile, torch
from torch.distributed.elastic.multiprocessing.errors import record
@contextlib.contextmanager
def own(): yield
"""


@pytest.fixture
def found_in(tmp_path, monkeypatch):
    """Run a script, and return what `look` finds when that calls `train`."""

    def run(script, look=lambda: cleanup.on_stack(Interrupted())):
        found = []
        monkeypatch.setattr("builtins.train", lambda: found.append(look()), raising=False)
        (path := tmp_path / "script.py").write_text(START + script)
        code_archive.run_script(str(path))
        return found[0]

    return run


@pytest.mark.parametrize(
    ("script", "named"),
    [
        ("try: train()\nfinally: pass", "the `finally` around line 6 of script.py"),
        ("try: 1 / 0\nexcept Exception: train()\nfinally: pass", "`finally`"),
        ("def main(): train()\ntry: main()\nexcept: pass", "`except`"),
        ("try: train()\nexcept (OSError, BaseException): pass", "`except`"),
        ("with torch.no_grad(), own(): train()", "`with`"),
        ("with tempfile.TemporaryDirectory(): train()", "`with`"),
        ("with contextlib.ExitStack(): train()", "`with`"),
        ("own()(train)()", "decorates a function"),
        ("exec('try: train()\\nfinally: print()')", "cannot be read"),
    ],
)
def test_cleanup_code_on_the_stack_is_named(found_in, script, named):
    assert named in found_in(script)


@pytest.mark.parametrize(
    "script",
    [
        "try: train()\nexcept (Exception, KeyboardInterrupt): pass",
        "try: len('')\nfinally: train()",
        "with own(): pass\ntrain()",
        "with own():\n def main():\n  with torch.no_grad(): train()\nmain()",
        "record(torch.no_grad()(train))()",
        "with torch.autocast('cpu') if own else contextlib.nullcontext(): train()",
        "timer = torch.autograd.profiler.record_function('step')\nwith timer: train()",
    ],
)
def test_harmless_code_on_the_stack_is_ignored(found_in, script):
    assert not found_in(script)


@pytest.mark.parametrize(
    ("script", "named"),
    [
        ("class Lock:\n def __del__(self): pass\nit = Lock()", "Lock.__del__"),
        ("def batches():\n with own(): yield\nnext(it := batches())", "`with`"),
        ("it = tempfile.NamedTemporaryFile()", "temporary file"),
    ],
)
def test_cleanup_code_of_objects_is_named(found_in, script, named):
    def look():
        return cleanup.in_objects([sys.modules["__main__"].it], Owners())

    assert named in found_in(f"{script}\ntrain()\ngetattr(it, 'close', int)()\ndel it", look)


FOLLOW = """
from everstep.trainer.features.exits import python_exit
python_exit.follow()
"""


def output_of(folder, *parts):
    command = [sys.executable, "-c", "\n".join(map(dedent, parts))]
    return subprocess.check_output(command, cwd=folder, text=True, timeout=300).split()


def test_threads_pools_handlers_and_files_end_as_in_python(tmp_path):
    script = """
        import atexit, os, threading
        from concurrent.futures import ThreadPoolExecutor
        (log := open("log", "a")).write("x")
        atexit.register(print, "first")
        atexit.register(print, "second")
        (pool := ThreadPoolExecutor(1)).submit(print, "upload")
        threading.Thread(target=lambda: threading.main_thread().join() or print("thread")).start()
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    """
    end = """
        __name__ = "everstep.votes"
        (votes := ThreadPoolExecutor(1)).submit(int)
        python_exit.join_threads()
        python_exit.run_handlers()
        os._exit(votes.submit(int).result())
    """
    assert output_of(tmp_path, FOLLOW, script, end) == ["upload", "thread", "second", "first"]
    assert (tmp_path / "log").read_text() == "x"


def test_dropped_finalizers_and_exit_handlers_never_run(tmp_path):
    script = """
        import atexit, tempfile
        staged = tempfile.TemporaryDirectory(dir=".")
        atexit.register(print, "done")
        python_exit.drop_users_finalizers()
        python_exit.drop_users_handlers()
        del staged
    """
    assert not output_of(tmp_path, FOLLOW, script)
    assert [*tmp_path.iterdir()]


def test_traceback_and_words_of_an_exception_hook_are_logged_once_and_not_shown():
    script = """
        import sys
        def hook(*error):
            sys.__excepthook__(*error)
            print("paged the team", file=sys.stderr)
        sys.excepthook = hook
        try:
            {}["expert"]
        except KeyError as error:
            python_exit.log_traceback(error)
            python_exit.after_error(error, lambda: print("reported"))
    """
    command = [sys.executable, "-c", FOLLOW + dedent(script)]
    log = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True).splitlines()
    assert log.count("KeyError: 'expert'") == log.count("paged the team") == 1
    repeats = Repeats()
    assert [line for line in log if repeats.shown("log", line, 0.0)] == ["reported"]
