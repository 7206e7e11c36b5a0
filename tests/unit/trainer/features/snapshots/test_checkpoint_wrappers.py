"""A wrapper of saving or loading is suspect if state can pass through it, and only then."""

import linecache
import sys
from textwrap import indent
from types import ModuleType

import pytest

from everstep.trainer.features.snapshots.added_state.wrappers import suspect_code

SAVE = """
def save_checkpoint(iteration, model, extra=None):
    state = generate_state_dict(model)
    name = f"{get_args().save}/{iteration}"
    pickle.dump(state, open(name, "wb"))
"""
MEGATRON = f"""
import pickle
def get_args(): pass
def print_rank_0(text): pass
def generate_state_dict(model): pass
def load_checkpoint(model): pass
{SAVE}"""
SCRIPT = """
import functools, json, logging, os, random, shutil, subprocess, sys, time
from pathlib import Path
from megatron.fork import *

class Average:
    def log(self): Path("average").write_text(str(self.value))

average, seen, durations, BUCKET, phase = Average(), 0, [], "s3://bucket", "first"
logger = logging.getLogger()
def say(text): logger.info(text.strip())
def write(value): Path("file").write_text(str(value))
def advance():
    global phase
    phase = "second"
KEEP, MILESTONES, LOSSES, TOKENS = 3, (100, 200), [], 0
def count():
    global TOKENS
    TOKENS += 1
"""


@pytest.fixture
def judge(tmp_path, monkeypatch):
    def load(name, source):
        module = ModuleType(name)
        module.__file__ = str(file := tmp_path / f"{name}.py")
        file.write_text(source)
        linecache.checkcache(str(file))
        exec(compile(source, file, "exec"), vars(module))
        return module

    def judge(name, source, **options):
        script = load("script", f"{SCRIPT}plain = {name}\n{source}\n")
        return suspect_code(getattr(script, name), name, [megatron], **options)

    monkeypatch.setitem(sys.modules, "megatron.fork", megatron := load("megatron.fork", MEGATRON))
    return judge


def saving(body):
    start = "def save_checkpoint(iteration, model, **named):\n"
    return "save_checkpoint", start + indent(f"{body}\nplain(iteration, model, **named)", " ")


def loading(body):
    lines = f"step, flops = plain(*given)\n{body}\nreturn step, flops"
    return "load_checkpoint", f"def load_checkpoint(*given):\n{indent(lines, ' ')}"


@pytest.mark.parametrize(
    "wrapper",
    [
        saving("if get_args().skip_last and iteration == seen: return"),
        saving("say(f'{average.value} at {iteration}'); print(seen, file=sys.stderr)"),
        saving("start = time.time(); durations.append(time.time() - start)"),
        saving("global seen; seen += 1"),
        saving("write(iteration)"),
        saving("if get_args().rank == 0: Path('done').touch()"),
        saving("with open('saves', 'a') as file: print(iteration, file=file)"),
        saving("subprocess.run(['upload', get_args().save, BUCKET, os.environ['USER']])"),
        saving("for old in sorted(Path(get_args().save).glob('*'))[:-2]: shutil.rmtree(old)"),
        saving("for old in sorted(Path(get_args().save).glob('*'))[:-KEEP]: shutil.rmtree(old)"),
        saving("if iteration in MILESTONES: shutil.copytree(get_args().save, BUCKET)"),
        loading("print_rank_0(f'loaded {step}')"),
        loading("try: pass\nexcept KeyError as error:\n if str(error): return 0, 0\n raise"),
        ("save_checkpoint", "save_checkpoint = lambda *given: plain(*given)"),
        ("save_checkpoint", "save_checkpoint = functools.partial(lambda f, *it: f(*it), plain)"),
        ("save_checkpoint", f"{SAVE}    say('saved')"),
    ],
    ids=str,
)
def test_a_wrapper_without_state_is_accepted(judge, wrapper):
    assert judge(*wrapper) == ""


@pytest.mark.parametrize(
    "wrapper",
    [
        saving("write(seen)"),
        saving("write(phase)"),
        saving("write(TOKENS)"),
        saving("write(LOSSES)"),
        saving("write(model[0].calls)"),
        saving("write(get_args().tokens)"),
        saving("write(random.getstate())"),
        saving("write('a' if seen else 'b')"),
        saving("kept = []; kept.append(seen)"),
        saving("kept = []; alias = kept; alias += [seen]; write(kept)"),
        saving("a = b = 0\nfor _ in range(3): write(a); a = b; b = seen"),
        saving("average.log()"),
        saving("json.dump({'seen': seen}, open('file', 'w'))"),
        saving("print(seen, file=open('file', 'w'))"),
        saving("get_args().seen = seen"),
        saving("setattr(get_args(), 'seen', seen)"),
        saving("named['extra'] = average"),
        saving("model = model + [average]"),
        saving("import not_yet_imported; not_yet_imported.save()"),
        saving("for callback in durations: callback()"),
        saving("if seen > 5: Path('phase2').touch()"),
        saving("for _ in range(seen): write(1)"),
        saving("if seen > 5: get_args().stage = 2"),
        saving("if seen > 5: named['extra'] = 2"),
        loading("del average.is_warm"),
        loading("step = 0"),
        loading("global seen; seen = step"),
        loading("if step: average.is_warm = True"),
        loading("if not step: return step, flops\nadvance()"),
        loading("if os.path.exists('marker'): advance()"),
        loading("average.value = Path('average').read_text()"),
        ("generate_state_dict", "generate_state_dict = lambda it: plain(it) | {'seen': seen}"),
        ("save_checkpoint", SAVE.replace("    name =", "    state = state, seen\n    name =")),
        ("save_checkpoint", f"{SAVE}def generate_state_dict(model): return seen"),
        ("save_checkpoint", "exec('def save_checkpoint(*given): plain(*given)')"),
        ("save_checkpoint", "save_checkpoint = functools.wraps(plain)(lambda *_: write(seen))"),
    ],
    ids=str,
)
def test_a_wrapper_that_may_keep_state_is_suspect(judge, wrapper):
    assert judge(*wrapper)


@pytest.mark.parametrize(
    ("wrapper", "is_about_files"),
    [
        (saving("write(seen)"), True),
        (saving("with open('file', 'w') as file: json.dump({'seen': seen}, file)"), True),
        (loading("print(os.listdir(get_args().load))"), True),
        (("save_checkpoint", f"{SAVE}    average.export(name)"), True),
        (saving("write(seen); get_args().seen = seen"), False),
        (saving("named['extra'] = average"), False),
        (saving("subprocess.run(['upload', str(seen)])"), False),
        (saving("import not_yet_imported; not_yet_imported.save()"), False),
        (loading("average.value = Path('average').read_text()"), False),
        (loading("if os.path.exists('marker'): advance()"), False),
    ],
    ids=str,
)
def test_only_a_suspicion_about_files_is_left_to_a_watched_save(judge, wrapper, is_about_files):
    assert judge(*wrapper)
    assert bool(judge(*wrapper, ignores_files=True)) != is_about_files


def test_the_finding_names_the_line_that_keeps_the_state(judge):
    assert judge(*saving("write(seen)")) == "line 12 of script.py"


def test_a_replaced_print_still_only_logs(judge, monkeypatch):
    monkeypatch.setattr("builtins.print", lambda text: sys.stderr.write(text))
    assert judge(*loading("print(step)")) == ""
