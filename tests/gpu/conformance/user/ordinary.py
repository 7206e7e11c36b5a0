"""Everyday habits of training scripts that come close to what everstep watches or patches."""

import fcntl
import multiprocessing
import os
import shutil
import signal
import sqlite3
import sys
import time
import zlib
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.training import get_args, training
from megatron.training.global_vars import get_run_config
from probe import RECORD, before_forward, ran, rank


def claims_a_new_output_folder(train):
    """The folder must not exist. It gets a locked PID file, and a copy of the script."""
    if rank():
        train()
        return
    Path("output").mkdir()
    shutil.copy(sys.argv[0], "output")
    with Path("output/pid").open("x") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        print(os.getpid(), file=file, flush=True)
        train()
    Path("output/pid").unlink()


def logs_to_sqlite(train):
    """It adds a row for the run, as experiment trackers do, and one for each microbatch."""
    database = sqlite3.connect(f"metrics{rank()}.db", isolation_level=None)
    database.execute("create table if not exists log (step)")
    database.execute("insert into log values ('a new run')")
    before_forward.append(lambda step, _: database.execute("insert into log values (?)", [step]))
    train()


class Tee:
    """It has no more methods than `print` needs."""

    def __init__(self, *streams):
        self.streams = streams

    def write(self, text):
        for each in self.streams:
            each.write(text)

    def flush(self):
        for each in self.streams:
            each.flush()


def tees_its_output(train):
    log = RECORD / f"tee{rank()}.log"
    file = log.open("w", buffering=1)
    sys.stdout = Tee(sys.stdout, file)
    sys.stderr = Tee(sys.stderr, file)
    train()
    lines = log.read_text().splitlines()
    ran(f"a Tee with {sum('lm loss' in line for line in lines)} losses")


def terminates_its_monitors(train):
    """They are forked processes. One writes a summary on SIGTERM, and the others just end."""
    forks = multiprocessing.get_context("fork")

    def summarize(*_):
        ran("the monitor's summary")
        sys.exit()

    def monitor(handler):
        if handler:
            signal.signal(signal.SIGTERM, handler)
        ready.release()
        while True:
            signal.pause()

    ready = forks.Semaphore(0)
    monitors = [forks.Process(target=monitor, args=[it]) for it in (summarize, None, None)]
    for each in monitors:
        each.start()
        ready.acquire()
    train()
    monitors[0].terminate()
    monitors[1].terminate()
    os.kill(monitors[2].pid, signal.SIGTERM)
    for number, each in enumerate(monitors):
        each.join(20)
        ran(f"monitor {number}, which {'lives on' if each.is_alive() else 'has ended'},")
        each.kill()


def keeps_a_pool_of_processes(train):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        before_forward.append(lambda step, _: ran(pool.apply(zlib.crc32, [bytes(step)])))
        train()


def has_caches_for_each_rank(train):
    """`first_lines` has set their variables."""
    train()
    ran(Path(os.environ["TRITON_CACHE_DIR"]).name)


def exports_after_each_save(train):
    """Rank 0 writes the weights for Hugging Face under --save."""

    def save(iteration, model, *args, plain=training.save_checkpoint, **kwargs):
        plain(iteration, model, *args, **kwargs)
        if rank() == 0:
            folder = Path(f"saved/hf/step_{iteration}")
            folder.mkdir(parents=True)
            weights = [each.detach().cpu().tolist() for each in model[0].parameters()]
            (folder / "model.safetensors").write_text(str(weights))
        dist.barrier()

    training.save_checkpoint = save
    train()


def saves_its_best_model_elsewhere(train):
    """It points --save to another folder for those saves, some of which follow a regular one."""

    def decide(*args, plain=training.checkpoint_and_decide_exit, **kwargs):
        model, optimizer, scheduler, iteration, flops, context, *_ = args
        exits = plain(*args, **kwargs)
        if iteration >= 4:
            usual = _set_save("best")
            training.save_checkpoint_and_time(
                iteration, model, optimizer, scheduler, flops, context
            )
            _set_save(usual)
        return exits

    training.checkpoint_and_decide_exit = decide
    train()


def _set_save(folder):
    before = get_args().save
    get_args().save = get_run_config().checkpoint.save = folder
    return before


def evaluates_on_rank_0_alone(train):
    """The others wait for longer than any iteration may take."""

    def decide(*args, plain=training.checkpoint_and_decide_exit, **kwargs):
        (model,), _, _, iteration, *_ = args
        if iteration == 6 and rank() == 0:
            prompt = torch.arange(16).cuda()[None]
            model.eval()
            with torch.no_grad():
                ran(f"the answer {model(prompt, prompt, None).argmax(-1).tolist()}")
            model.train()
            # This stands for the rest of a benchmark.
            time.sleep(35)
        dist.barrier()
        return plain(*args, **kwargs)

    training.checkpoint_and_decide_exit = decide
    train()


def profiles_on_a_signal(train):
    """SIGUSR1 to a rank starts torch's profiler, and an alarm stops it."""
    profiler = torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU])
    signals = {3: signal.SIGUSR1, 4: signal.SIGALRM}

    def stop(*_):
        profiler.stop()
        profiler.export_chrome_trace(str(RECORD / f"trace{rank()}.json"))
        ran("the profiler")

    signal.signal(signal.SIGUSR1, lambda *_: profiler.start())
    signal.signal(signal.SIGALRM, stop)
    before_forward.append(lambda it, _: it in signals and signal.raise_signal(signals.pop(it)))
    train()
