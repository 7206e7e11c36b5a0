"""A process that starts after the user's files were edited runs them as they were."""

import asyncio
import os
import py_compile
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from everstep.elastic.launch.code import Code
from everstep.elastic.launch.same_job import check_code
from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.elastic.store.memory import MemoryStore
from everstep.trainer.launch.reading.job_code import final_code
from everstep.trainer.script import code_archive, user_files

RUN = """
import sys, traceback
from everstep.trainer.script import code_archive
code_archive.install()
sys.path.insert(0, str(code_archive.script_folder(sys.argv[1])))
try:
    code_archive.run_script(sys.argv[1])
except Exception:
    traceback.print_exc(file=sys.stdout)
"""


@pytest.fixture(autouse=True)
def released():
    yield
    code_archive.release()


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def take(script, *search_path):
    first = user_files.of_script(str(script))
    taken = user_files.completed(first, [], [first.home, *map(str, search_path), *sys.path])
    code_archive.hold(taken)
    return taken


def output_of(script):
    command = [sys.executable, "-c", RUN, str(script)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


MANY_IMPORTS = {
    "job/train.py": """
import importlib, importlib.util, os, sys
sys.path.append(os.path.dirname(__file__) + "/../lib")
def later():
    import os.path as where, lazy
    from package import (  # a remark (with brackets)
        first,
    )
    from spaced.inner import module
    import far
    plugin = importlib.import_module("package.plugins." + "one")
    spec = importlib.util.spec_from_file_location("recipe", f"{sys.path[0]}/recipe.py")
    spec.loader.exec_module(recipe := importlib.util.module_from_spec(spec))
    print(*(each.VALUE for each in (lazy, first, module, far, plugin, recipe)), "old")
later()
""",
    "job/package/__init__.py": "",
    "job/package/first.py": "from .second import VALUE",
    "job/package/plugins/__init__.py": "",
    **dict.fromkeys(
        [
            *("job/lazy.py", "job/package/second.py", "job/spaced/inner/module.py", "lib/far.py"),
            *("job/package/plugins/one.py", "job/recipe.py"),
        ],
        'VALUE = "old"',
    ),
}


@pytest.mark.parametrize("change", ["edited", "deleted"])
def test_every_kind_of_import_gets_the_old_code(tmp_path, change):
    write(tmp_path, MANY_IMPORTS)
    take(tmp_path / "job/train.py", tmp_path / "job/../lib")
    if change == "edited":
        write(tmp_path, {name: text.replace("old", "newer") for name, text in MANY_IMPORTS.items()})
    else:
        shutil.rmtree(tmp_path / "job")
        shutil.rmtree(tmp_path / "lib")
    assert output_of(tmp_path / "job/train.py").split() == ["old"] * 7


def test_only_imported_files_of_the_user_are_compared(tmp_path):
    others = {"deps/target.py": "", "deps/target-1.dist-info/RECORD": "", "job/data/shard.py": ""}
    write(tmp_path, MANY_IMPORTS | others | {"job/lazy.py": "import target, yaml, everstep"})
    taken = take(tmp_path / "job/train.py", tmp_path / "lib", tmp_path / "deps")
    assert sorted(taken.digests()) == [
        *("far.py", "lazy.py", "package/__init__.py", "package/first.py"),
        *("package/plugins/__init__.py", "package/second.py", "spaced/inner/module.py", "train.py"),
    ]
    assert {str(Path(path).relative_to(tmp_path)) for path in taken.files} == {*MANY_IMPORTS}


def test_paths_data_files_and_tracebacks_are_those_of_the_original(tmp_path):
    script = "import helper\nprint(__name__, __file__, helper.__file__, helper.TEXT)\nhelper.fail()"
    helper = "TEXT = open(__file__[:-2] + 'txt').read()\ndef fail():\n    1 / 0  # old line\n"
    write(tmp_path, {"train.py": script, "helper.py": helper, "helper.txt": "data"})
    take(tmp_path / "train.py")
    write(tmp_path, dict.fromkeys(["train.py", "helper.py"], "a syntax error\n" * 3))
    said = output_of(tmp_path / "train.py")
    assert said.startswith(f"__main__ {tmp_path}/train.py {tmp_path}/helper.py data\n")
    assert "helper.fail()" in said and "1 / 0  # old line" in said and "syntax" not in said


def test_a_new_file_does_not_hide_an_installed_package(tmp_path):
    write(tmp_path, {"train.py": "import yaml; print(yaml.safe_load('7'))"})
    take(tmp_path / "train.py")
    write(tmp_path, {"yaml.py": "safe_load = lambda _: 'new'"})
    assert output_of(tmp_path / "train.py") == "7\n"


def test_a_link_that_is_moved_to_another_release_changes_nothing(tmp_path):
    for name in ("old", "new"):
        write(tmp_path / name, {"train.py": "import part", "part.py": f"print('{name}')"})
    (link := tmp_path / "current").symlink_to("old")
    take(link / "train.py")
    link.unlink()
    link.symlink_to("new")
    assert output_of(link / "train.py") == "old\n"


def test_the_digests_of_any_number_of_files_fit_into_the_store():
    names = [f"package/module_{number}.py" for number in range(30_000)]
    files = {f"/{name}": b"" for name in names}
    large = code_archive.CodeSnapshot("", "", files, imported={name: f"/{name}" for name in names})
    before = large.digests()
    files[f"/{names[-1]}"] = b"edited"
    assert len(repr(before)) < 1_000_000 and large.digests() != before


def test_a_damaged_archive_is_an_error_that_names_it(tmp_path):
    (path := tmp_path / CODE_FILE).write_bytes(code_archive.CodeSnapshot("", "").archive()[:-30])
    with pytest.raises(OSError, match=f"{CODE_FILE} is not a snapshot"):
        code_archive.read_archive(path)


def test_a_node_with_other_code_is_refused_with_the_name_of_the_file(tmp_path):
    store = MemoryStore()

    async def join(node, weight):
        # The nodes share no file system, and have the code at different paths.
        files = {"train.py": "import losses", "losses.py": f"W = {weight}", "notes.py": f"# {node}"}
        write(tmp_path / node, files)
        code = Code(take(tmp_path / node / "train.py").digests(), os.environ[code_archive.ARCHIVE])
        run = SimpleNamespace(
            job="a", code=code, run_dir=tmp_path / node / "run", is_launched=False
        )
        await check_code(store, run, with_files=False)

    async def join_all():
        await join("first", 1)
        await join("same", 1)
        with pytest.raises(OtherJob, match=r"different code than .* has, in losses\.py\. Restore"):
            await join("other", 3)

    asyncio.run(join_all())
    assert [*tmp_path.glob("*/run/*")] == [tmp_path / "first/run" / CODE_FILE]


def test_a_start_reads_each_file_once_and_writes_its_final_archive_once(tmp_path, monkeypatch):
    write(tmp_path, MANY_IMPORTS)
    monkeypatch.setattr(user_files, "read_stamped", read := Mock(wraps=code_archive.read_stamped))
    monkeypatch.setattr(
        code_archive, "memfd_create", create := Mock(wraps=code_archive.memfd_create)
    )
    take(tmp_path / "job/train.py", tmp_path / "lib")
    assert final_code((), ()) == final_code((), ())
    modules = [str(tmp_path / name) for name in MANY_IMPORTS if name != "job/train.py"]
    assert sorted(call.args[0] for call in read.call_args_list) == sorted(modules)
    assert create.call_count == 1


COUNTS_WORK = """
import sys
def note(event, details):
    if event in ("open", "compile") and str(details[event == "compile"]).endswith("helper.py"):
        print(event)
sys.addaudithook(note)
sys.dont_write_bytecode = False
import helper
"""


def test_an_import_opens_its_source_only_if_the_file_was_touched(tmp_path):
    write(tmp_path, {"train.py": COUNTS_WORK, "helper.py": ""})
    take(tmp_path / "train.py")
    assert output_of(tmp_path / "train.py").split() == ["compile"]
    assert output_of(tmp_path / "train.py").split() == []
    (tmp_path / "helper.py").chmod(0o600)
    assert output_of(tmp_path / "train.py").split() == ["open"]


def test_bytecode_of_an_edit_with_the_same_size_and_mtime_is_not_used(tmp_path):
    write(tmp_path, {"train.py": "import helper", "helper.py": "print('old')"})
    helper = tmp_path / "helper.py"
    before = helper.stat()
    take(tmp_path / "train.py")
    assert output_of(tmp_path / "train.py") == "old\n"
    helper.write_text("print('new')")
    os.utime(helper, ns=(before.st_atime_ns, before.st_mtime_ns))
    py_compile.compile(str(helper))
    assert output_of(tmp_path / "train.py") == "old\n"
