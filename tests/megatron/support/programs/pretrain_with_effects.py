"""pretrain_numbered.py, with output of a warm-up that must appear nowhere, and planted troubles."""

import ctypes
import logging
import os
import signal
import subprocess
import threading
from pathlib import Path

import torch
from pretrain_numbered import add_arguments, pretrain_from_config

TROUBLES = {
    "program": lambda: subprocess.run(["touch", "leaked"], check=True),
    "crash": lambda: signal.raise_signal(signal.SIGKILL),
    "hang": threading.Event().wait,
    # No undo sees the C library's environment.
    "leftover": lambda: os.putenv("LEFT_OVER", "1"),
}

if os.environ.get("EVERSTEP_WARM_UP"):
    print("leaked")
    Path("leaked").touch()
    torch.save(0, "leaked.pt")
    logging.getLogger("own").addHandler(logging.FileHandler("leaked.log"))
    if trouble := os.environ.get("WARM_UP_TROUBLE"):
        TROUBLES[trouble]()
elif ctypes.CDLL(None).getenv(b"LEFT_OVER"):
    raise RuntimeError("a library is already initialized")

pretrain_from_config(
    extra_args_provider=add_arguments, args_defaults={"tokenizer_type": "NullTokenizer"}
)
