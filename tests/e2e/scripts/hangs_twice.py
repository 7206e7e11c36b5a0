"""A script that resumes only if told to. Its last rank is stopped in a save, and later blocks."""

import faulthandler
import os
import signal
import sys
from pathlib import Path

faulthandler.register(signal.SIGURG)
folder, start = Path(sys.argv[1]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
rank = int(os.environ["RANK"])
print(f"start {start} of rank {rank} loads {[Path(word).name for word in sys.argv[2:]]}")
if (start, rank) == (0, 1):
    for step in 5, 10, 15:
        (folder / f"step-{step}").mkdir()
    for step in 5, 10:
        (folder / f"step-{step}/done").touch()
    os.kill(os.getpid(), signal.SIGSTOP)
while start < 2:
    signal.pause()
