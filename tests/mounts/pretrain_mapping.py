"""pretrain_ticking.py, whose data loader touches the mapped file shared/corpus for each batch.

As in Megatron's indexed data sets, the page fault holds the GIL.
"""

import mmap
import runpy
from pathlib import Path

from torch.utils.data._utils.fetch import _MapDatasetFetcher


def fetch(fetcher, samples, plain=_MapDatasetFetcher.fetch):
    # Opening the file drops its cached pages.
    with Path("shared/corpus").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        assert mapped[0] == 0
    return plain(fetcher, samples)


_MapDatasetFetcher.fetch = fetch
runpy.run_path(str(Path(__file__).parents[1] / "hosts/pretrain_ticking.py"), run_name="__main__")
