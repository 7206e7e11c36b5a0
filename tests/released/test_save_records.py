"""What a released version has recorded in --save means the same after an upgrade."""

import json
import shutil
from pathlib import Path

import pytest

from everstep.trainer.features.checkpoints.save_files.own_files_record import OwnFilesRecord
from everstep.trainer.features.checkpoints.save_files.save_writer import SaveWriter


def each_stored(name: str) -> pytest.MarkDecorator:
    paths = sorted(Path(__file__).parent.glob(f"*/megatron_loop/saved/everstep/{name}"))
    assert paths
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.parents[3].name)


@each_stored("own_files.json")
def test_an_extra_checkpoint_still_needs_the_scripts_own_files(path: Path) -> None:
    files = json.loads(path.read_text())["files"]
    record = OwnFilesRecord.decode(path.read_bytes())
    assert list(record.files) == files
    assert record.is_lacking([]) and not record.is_lacking(files)


@each_stored("writers.txt")
def test_a_stored_writer_may_save_until_another_takes_over(path: Path, tmp_path: Path) -> None:
    shutil.copytree(path.parent, tmp_path / "everstep")
    stored = SaveWriter(str(tmp_path), path.read_text().split()[-1])
    assert stored.is_present()
    SaveWriter(str(tmp_path)).take_over()
    with pytest.raises(OSError, match="Other ranks have begun to save"):
        stored.check()
