"""A data-parallel GPT script for Megatron-LM, for megatron-core 0.19 to 0.21, under any launcher.

Each rank appends a line of JSON to --records when it has started, and after each iteration. With
--kill-in, the last rank kills itself in the middle of that iteration, once. A spare's warm-up
writes no records.
"""

import copyreg
import ctypes
import io
import json
import os
import signal
import time
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial, wraps
from inspect import signature
from pathlib import Path, PosixPath
from typing import Any

import psutil
import torch
from megatron.core import parallel_state, safe_globals
from megatron.core.datasets import utils as dataset_utils
from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
from megatron.core.datasets.gpt_dataset import GPTDataset, GPTDatasetConfig
from megatron.core.enums import ModelType
from megatron.core.num_microbatches_calculator import get_num_microbatches
from megatron.training import get_args, get_tokenizer, global_vars, pretrain, training
from megatron.training.argument_utils import gpt_config_from_args, pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args
from torch import Tensor

SPARE_AWAITED_IN = 10
"""By this iteration a step is committed, after which everstep warms its spares up."""
STANDBY_SECONDS = 120.0
KERNEL_SECONDS = 120
"""The hung kernel ends by itself, in case killing its process does not end it."""


def _pickle_as_zip(storage: torch.TypedStorage) -> tuple[Any, ...]:
    """Megatron unpickles tensors with `weights_only`, for which torch 2.16 needs the zip format."""
    file = io.BytesIO()
    torch.save(storage, file)
    return torch.storage._load_from_bytes, (file.getvalue(),)


if torch.storage._load_from_bytes.__module__.startswith("megatron."):
    copyreg.pickle(torch.TypedStorage, _pickle_as_zip)


def _close_connections() -> None:
    torch.cuda.synchronize()
    parallel_state.get_tensor_model_parallel_group().abort()
    # The peer must notice first.
    time.sleep(10)


def _outlast_timeout() -> None:
    """Wait in a collective that the peer never joins, and stay stuck on the host after that."""
    torch.distributed.all_reduce(torch.zeros(1, device="cuda"))
    torch.cuda.synchronize()
    time.sleep(3600)


def _hang_in_kernel() -> None:
    gpu = torch.cuda.get_device_properties(torch.cuda.current_device())
    kilohertz = getattr(gpu, "clock_rate", 0) or 2_000_000
    torch.cuda._sleep(KERNEL_SECONDS * 1000 * kilohertz)


def _die_once_peer_blocks() -> None:
    while '"blocks"' not in Path(get_args().records).read_text():
        time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGKILL)


def _block_with_gil() -> None:
    """Fill the queue behind a collective that the peer never joins, as an extension would."""
    value = torch.zeros(1 << 16, device="cuda")
    torch.distributed.all_reduce(value)
    _record("blocks")
    launch = ctypes.PyDLL(None).cudaMemsetAsync
    for _ in range(10_000):
        launch(ctypes.c_void_p(value.data_ptr()), 0, ctypes.c_size_t(value.nbytes), None)


FAILURES: dict[str, Callable[[], None]] = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "kill-blocking": _die_once_peer_blocks,
    "kernel": _hang_in_kernel,
    "connection": _close_connections,
    "timeout": _outlast_timeout,
}


class Strides(torch.utils.data.Dataset[dict[str, Tensor]]):
    """A dataset in which each sample's tokens count upward by a random stride."""

    def __init__(self, samples: int) -> None:
        self._samples = samples

    def __len__(self) -> int:
        return self._samples

    def __getitem__(self, number: int) -> dict[str, Tensor]:
        args = get_args()
        first, stride = torch.randint(1, 9, (2,), generator=torch.Generator().manual_seed(number))
        text = (first + stride * torch.arange(args.seq_length + 1)) % args.vocab_size
        # Megatron's full-iteration graphs accept only a dict as a batch.
        return {"tokens": text[:-1], "labels": text[1:]}


class Progress:
    """A tracker of this process's current iteration, which writes the records."""

    def __init__(self) -> None:
        self._iteration = 0
        self._microbatches = 0
        self._began = 0.0
        self._started: float | None = time.monotonic()

    def train_step(self, call: Callable[[], Any], iteration: int, **_: Any) -> Any:
        """Note that an iteration begins."""
        if self._started is not None:
            if get_args().failure == "timeout":
                # Beside a more patient group, only the watchdog can tell that a timeout is over.
                torch.distributed.new_group(timeout=timedelta(hours=1))
            free, total = torch.cuda.mem_get_info()
            _record("start", at=self._started, used_bytes=total - free)
        self._iteration = iteration + 1
        self._microbatches = 0
        self._started = None
        if self._iteration == SPARE_AWAITED_IN and (journal := get_args().await_spare):
            while '"spare_warmed"' not in Path(journal).read_text():
                time.sleep(0.5)
        if self._iteration == SPARE_AWAITED_IN and get_args().await_standby:
            _await_standby()
        self._began = time.monotonic()
        return call()

    def microbatch_begins(self) -> None:
        """Keep the pace, and kill this process if --kill-in says so and none was killed before."""
        args = get_args()
        self._microbatches += 1
        if args.microbatch_seconds:
            due = self._began + self._microbatches * args.microbatch_seconds
            time.sleep(max(0.0, due - time.monotonic()))
        is_middle = self._microbatches == get_num_microbatches() // 2 + 1
        if self._iteration != args.kill_in or not is_middle:
            return
        records = Path(args.records).read_text()
        if args.rank == args.world_size - 1 and '"kill"' not in records:
            _record("kill", iteration=self._iteration)
            FAILURES[args.failure]()
        elif args.failure == "kill-blocking" and '"blocks"' not in records:
            _block_with_gil()

    def training_log(self, call: Callable[[], Any], loss_dict: dict[str, Tensor], **_: Any) -> Any:
        """Record the iteration. Reading its loss waits for the GPU, as Megatron's log does."""
        result = call()
        # Only the last pipeline stage has a loss.
        loss = float(loss_dict["lm loss"]) if loss_dict else None
        ranks = get_args().world_size
        _record("step", iteration=self._iteration, began=self._began, loss=loss, ranks=ranks)
        return result


def _await_standby() -> None:
    """Give the standby time for its imports and its context, which a GPU may also refuse."""
    deadline = time.monotonic() + STANDBY_SECONDS
    while time.monotonic() < deadline:
        siblings = psutil.Process(os.getppid()).children()
        with suppress(psutil.NoSuchProcess):
            if any("standby with context" in " ".join(it.cmdline()) for it in siblings):
                return
        time.sleep(0.5)


def _record(event: str, **fields: float | str | None) -> None:
    if os.environ.get("EVERSTEP_WARM_UP"):
        return
    args = get_args()
    line = {"event": event, "rank": args.rank, "pid": os.getpid(), "at": time.monotonic(), **fields}
    with Path(args.records).open("a") as file:
        file.write(json.dumps(line) + "\n")


def _wrap(name: str, wrapper: Callable[..., Any]) -> None:
    """Wrap a function of Megatron's training module, which has callbacks only from 0.20 on."""
    function = getattr(training, name)
    parameters = signature(function)

    @wraps(function)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        arguments = parameters.bind(*args, **kwargs).arguments
        return wrapper(partial(function, *args, **kwargs), **arguments)

    # This keeps the wrapper outside of everstep's hooks, whose time it must include.
    vars(wrapped)["everstep_observer"] = wrapped
    setattr(training, name, wrapped)


def _work_around_megatron() -> None:
    # The wheel has no Makefile for the helpers of Megatron's data sets, but has them compiled.
    dataset_utils.compile_helpers = lambda: None
    # On Python 3.13, version 0.21 refuses the paths in its own checkpoints.
    if reader := getattr(safe_globals, "SafeDCPUnpickler", None):
        reader._SAFE_CLASSES |= {(PosixPath.__module__, "PosixPath")}


def _datasets(sizes: list[int], vp_stage: int | None = None) -> tuple[Any, None, None]:
    args = get_args()
    if not args.data_path:
        return Strides(sizes[0]), None, None
    config = GPTDatasetConfig(
        random_seed=args.seed,
        sequence_length=args.seq_length,
        blend=(args.data_path, None),
        split="1,0,0",
        tokenizer=get_tokenizer(),
        reset_position_ids=False,
        reset_attention_mask=False,
        eod_mask_loss=False,
    )
    train, *_ = BlendedMegatronDatasetBuilder(GPTDataset, sizes, lambda: True, config).build()
    return train, None, None


def _on_this_cp_rank(sequences: Tensor) -> Tensor:
    """Return an early chunk of each sequence and the matching late one, as Megatron's CP does."""
    size = parallel_state.get_context_parallel_world_size()
    if size == 1:
        return sequences
    rank = parallel_state.get_context_parallel_rank()
    chunks = sequences.chunk(2 * size, dim=1)
    return torch.cat([chunks[rank], chunks[-1 - rank]], dim=1)


def _loss(losses: Tensor) -> tuple[Tensor, Tensor, dict[str, Tensor]]:
    loss = losses.float().sum()
    tokens = torch.ones_like(losses, dtype=torch.int).sum().int()
    return loss, tokens, {"lm loss": torch.stack([loss.detach(), tokens])}


def _add_arguments(parser: ArgumentParser) -> ArgumentParser:
    parser.add_argument("--records", required=True, help="File for the ranks' records.")
    parser.add_argument("--kill-in", type=int, help="Iteration in which the last rank dies.")
    parser.add_argument("--failure", choices=FAILURES, default="kill", help="How that rank fails.")
    parser.add_argument("--await-spare", help="Journal in which to wait for a spare's warm-up.")
    parser.add_argument("--await-standby", action="store_true", help="Wait for its CUDA context.")
    parser.add_argument("--microbatch-seconds", type=float, help="Least time for a microbatch.")
    return parser


def main() -> None:
    """Train."""
    progress = Progress()

    def forward_step(iterator: Iterator[Any], model: Any) -> tuple[Tensor, Callable[..., Any]]:
        progress.microbatch_begins()
        batch = next(iterator)
        tokens, labels = (batch[key].cuda(non_blocking=True) for key in ("tokens", "labels"))
        positions = torch.arange(tokens.shape[1], device=tokens.device).expand_as(tokens)
        tokens, positions, labels = map(_on_this_cp_rank, (tokens, positions, labels))
        return model(tokens, positions, None, labels=labels), _loss

    _work_around_megatron()
    _wrap("train_step", progress.train_step)
    _wrap("training_log", progress.training_log)
    defaults = {"tokenizer_type": "NullTokenizer"}
    args = parse_and_validate_args(_add_arguments, args_defaults=defaults)
    config = pretrain_cfg_container_from_args(args, gpt_config_from_args(args))
    if hasattr(global_vars, "set_run_config"):
        global_vars.set_run_config(config)
    # Every tensor-parallel rank reads its own microbatches.
    vars(_datasets)["is_distributed"] = True
    pretrain(config, _datasets, ModelType.encoder_or_decoder, forward_step)


if __name__ == "__main__":
    main()
