"""A run keeps its --save although the script names a new one each time it is read."""

from itertools import count

import pytest
import yaml

from everstep.trainer.launch import script_command
from everstep.trainer.launch.megatron import flags
from everstep.trainer.launch.script_command import Launch
from everstep.trainer.script import snapshot


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Returns the job of a script whose --save is `folder`, with the read's number for {}."""
    (path := tmp_path / "train.py").write_text("import megatron")
    reads = count()

    def job(folder, *arguments, **options):
        def read(script):
            save = folder.format(next(reads))
            settings = flags.without_hooks(script, "").settings | {
                "megatron": {"load": {"folder": save}},
                "checkpoint": {"location": save, "every_steps": 5},
            }
            return flags.Flags(settings, [], (), ())

        for module in flags, script_command:
            monkeypatch.setattr(module, "read_flags", read)
        return Launch(path, arguments, 1, loop="megatron", run_dir=tmp_path, **options).job().config

    yield job
    snapshot.release()


@pytest.mark.parametrize("arguments", [("--save", "/ck"), ("--save=/ck",), ()])
def test_other_nodes_and_job_files_keep_the_first_name(start, arguments):
    first, second = (start("/ck/v{}", *arguments, is_allocated=True) for _ in range(2))
    assert first == second and second.megatron.load.folder == "/ck/v0"
    snapshot.release()
    assert flags.job_code(first)


def test_a_second_start_keeps_the_name_unless_the_user_changed_it(start, tmp_path):
    (tmp_path / "config.yaml").write_text(yaml.safe_dump({"checkpoint": {"location": "/ck/old"}}))
    assert start("/ck/tuesday", "--save", "/ck").checkpoint.location == "/ck/old"
    assert start("/ck/new", "--save", "/ck/new").checkpoint.location == "/ck/new"
    assert start("/edited/in/the/script").checkpoint.location == "/edited/in/the/script"
    assert start("/new/v{}", "--save", "/new").checkpoint.location.startswith("/new/v")
