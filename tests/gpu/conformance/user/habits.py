"""What people add to a training script. Each habit gets the rest of the script, and calls it."""

import atexit
import ctypes
import gzip
import inspect
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import events
import probe
import torch
import torch.distributed as dist
from probe import before_forward, ran, rank

callbacks = []


def run(train):
    before_forward.append(events.strike)
    for name in reversed(probe.ORDERS["habits"]):
        train = partial(globals().get(name) or _of_healthy_jobs(name), train)
    train()


def _of_healthy_jobs(name):
    # Bridge's script must import only the first, since the others import Megatron-LM's loop.
    modules = map(import_module, ("stages", "fragile", "ordinary", "saving", "surgery"))
    return next(getattr(it, name) for it in modules if hasattr(it, name))


def cleans_up_in_finally(train):
    try:
        train()
    finally:
        ran("finally")
        Path("DONE").touch()


def trains_in_a_with_block(train):
    @contextmanager
    def tracked_run():
        try:
            yield
        finally:
            ran("__exit__")

    with tracked_run():
        train()


def reports_exceptions(train):
    try:
        train()
    except Exception:
        ran("except Exception")
        raise


def converts_exceptions(train):
    try:
        train()
    except BaseException:
        ran("except BaseException")
        sys.exit(1)


def records_errors_for_torchrun(train):
    from torch.distributed.elastic.multiprocessing.errors import record

    record(train)()


def has_an_exit_handler(train):
    atexit.register(ran, "atexit")
    train()


def continues_after_training(train):
    train()
    ran("the last line")


def uploads_in_a_thread(train):
    def upload():
        threading.main_thread().join()
        last = max(Path("saved").glob("iter_*"))
        shutil.copytree(last, Path("bucket", last.name), dirs_exist_ok=True)

    train()
    if rank() == 0:
        threading.Thread(target=upload).start()


def fails_after_training(train):
    train()
    sys.exit(7)


def has_a_kill_switch(train):
    """It exits in iteration 5 if there is a file `stop`."""
    before_forward.append(lambda step, _: step == 5 and Path("stop").exists() and sys.exit(0))
    train()


def handles_sigterm(train):
    def leave(*_):
        ran("SIGTERM")
        os._exit(0)

    signal.signal(signal.SIGTERM, leave)
    train()


def makes_a_gloo_group(train):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    dist.broadcast_object_list([os.getpid()], group=dist.new_group(backend="gloo"))
    train()


def shares_its_token_count(train):
    """From iteration 3 on, its `forward_step` divides the loss by the tokens of all replicas."""
    import pretrain_plain
    from megatron.training.global_vars import get_train_state
    from torch.distributed import all_reduce

    def forward_step(iterator, model, plain=pretrain_plain.forward_step):
        losses, loss_function = plain(iterator, model)
        if get_train_state().iteration >= 2:
            all_reduce(tokens := loss_function.args[0].sum())
            losses = losses * 16 / tokens
        return losses, loss_function

    pretrain_plain.forward_step = forward_step
    train()


def registers_each_replicas_state(train):
    position = torch.nn.Module()
    position.register_buffer("shard", torch.tensor([rank(), 0]))
    with suppress(ImportError):
        import_module("everstep").register_state("position", position)
    before_forward.append(lambda *_: position.shard[1:].add_(1 + rank()))
    train()
    ran(f"the position {position.shard.tolist()}")


def shuffles_each_replica_anew(train):
    from megatron.training.datasets import data_samplers

    class Sampler(data_samplers.MegatronPretrainingRandomSampler):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.shift = 1 + self.data_parallel_rank

        def __iter__(self):
            for batch in super().__iter__():
                yield [(index + self.shift) % self.total_samples for index in batch]

    data_samplers.MegatronPretrainingRandomSampler = Sampler
    train()


def checks_its_gpu(train):
    assert torch.cuda.get_device_properties(0).major >= 9
    train()


def executes_itself(train):
    if "PREPARED" not in os.environ:
        os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | {"PREPARED": "1"})
    train()


def rewrites_megatrons_source(train):
    from megatron.training import arguments

    plain, made = arguments.validate_args, {}
    exec(inspect.getsource(plain).replace("using world", "with world"), plain.__globals__, made)
    arguments.validate_args = made["validate_args"]
    train()


def takes_its_rank_from_mpi(train):
    os.environ["RANK"] = os.environ.get("OMPI_COMM_WORLD_RANK", "0")
    os.environ["WORLD_SIZE"] = os.environ.get("OMPI_COMM_WORLD_SIZE", "1")
    train()


def writes_through_native_code(train):
    """Rank 0 keeps a table of its iterations, which it begins anew in the first."""

    def write(step, _):
        if rank() == 0:
            libc, flags = ctypes.CDLL(None), os.O_WRONLY | os.O_CREAT | os.O_TRUNC * (step == 1)
            table = libc.open(b"table", flags, 0o644)
            libc.pwrite(table, b"x", 1, ctypes.c_long(step))
            libc.close(table)

    before_forward.append(write)
    train()


def exits_hard_after_training(train):
    """That is a common way around a hang at the exit."""
    train()
    dist.barrier()
    os._exit(0)


def stops_before_training(train):
    """A file `stop` makes the queued jobs of an array end at once."""
    if not Path("stop").exists():
        train()


def resumes_if_save_exists(train):
    if Path("base").exists() and not Path("saved").exists():
        sys.argv += ["--load", "base", "--finetune"]
    train()


def leaves_files_open(train):
    global plain, packed
    train()
    plain, packed = Path("results").open("w"), gzip.GzipFile("results.gz", "w", mtime=0)  # noqa: SIM115
    plain.write("done")
    packed.write(b"done")


def has_an_exception_hook(train):
    sys.excepthook = lambda *_: ran("excepthook")
    train()


def publishes_in_a_callback(train):
    """For Bridge."""
    from megatron.bridge.training.callbacks import Callback

    class Publisher(Callback):
        def on_train_end(self, _):
            ran("on_train_end")

    callbacks.append(Publisher())
    train()


def leaves_the_export_to_rank_0(train):
    train()
    dist.destroy_process_group()
    if rank():
        sys.exit()
    Path("exported").touch()


def uploads_in_a_process(train):
    train()
    upload = partial(shutil.copytree, "saved/iter_0000008", "bucket/iter_0000008")
    multiprocessing.get_context("fork").Process(target=upload).start()


def has_a_save_switch(train):
    """Someone asks for a checkpoint of iteration 3."""
    from megatron.training import training

    def decide(*args, plain=training.checkpoint_and_decide_exit, **kwargs):
        model, optimizer, scheduler, iteration, flops, context, *_ = args
        if iteration == 3:
            training.save_checkpoint_and_time(3, model, optimizer, scheduler, flops, context)
        return plain(*args, **kwargs)

    training.checkpoint_and_decide_exit = decide
    train()


def prunes_checkpoints(train):
    """It keeps the newest directory."""

    def prune(*_):
        for folder in sorted(Path("saved").glob("iter_*"))[:-1]:
            shutil.rmtree(folder)

    before_forward.append(prune)
    train()


def counts_its_starts(train):
    with Path("starts").open("a") as file:
        file.write("x")
    train()


def changes_its_directory(train):
    """As Hydra does. The data stays where it is."""
    Path("outputs").mkdir(exist_ok=True)
    for name in "blend.txt", "web.bin", "web.idx":
        shutil.copy(name, "outputs")
    os.chdir("outputs")
    train()


def has_a_flag_for_apex(train):
    if "--apex" in sys.argv:
        sys.argv.remove("--apex")
        sys.argv.remove("--no-gradient-accumulation-fusion")
    train()


def saves_on_sigterm(train):
    """Its handler only sets a flag, and the loop then saves and exits."""
    from megatron.training import training

    def decide(*args, plain=training.checkpoint_and_decide_exit, **kwargs):
        if not is_asked.is_set():
            return plain(*args, **kwargs)
        model, optimizer, scheduler, iteration, flops, context, *_ = args
        training.save_checkpoint_and_time(iteration, model, optimizer, scheduler, flops, context)
        ran("the save on SIGTERM")
        return True

    is_asked, training.checkpoint_and_decide_exit = threading.Event(), decide
    signal.signal(signal.SIGTERM, lambda *_: is_asked.set())
    train()


def uploads_in_a_program(train):
    """It waits for the program at its exit."""
    upload = subprocess.Popen(["sh", "-c", "read it && cp -r $it ."], stdin=subprocess.PIPE)
    atexit.register(upload.communicate, b"saved/iter_0000008\n")
    train()


def stages_in_a_temporary_folder(train):
    staged = tempfile.TemporaryDirectory()
    sys.argv += ["--data-args-path", shutil.copy("blend.txt", staged.name)]
    train()


def has_a_watchdog(train):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    train()


def prepares_with_a_program(train):
    """A marker says that the work is done."""
    if not Path("prepared").exists():
        subprocess.run("echo ' 1 code' >> blend.txt", shell=True, check=True)
        Path("prepared").touch()
    train()


def stages_its_checkpoint(train):
    if Path("base").exists() and not Path("staged").exists():
        shutil.copytree("base", "staged")
    train()


def links_its_newest_checkpoint(train):
    def link(step, _):
        if step > 2:
            newest = int(Path("saved/latest_checkpointed_iteration.txt").read_text())
            Path("saved/latest").unlink(missing_ok=True)
            Path("saved/latest").symlink_to(f"iter_{newest:07}")

    before_forward.append(link)
    train()


def prepares_unless_restarted(train):
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        ran("the preparation")
    train()


def sets_an_alarm(train):
    """It has a time limit of its own, unless it is run by something that has one."""
    if signal.alarm(3600):
        ran("the warning of an earlier alarm")
    train()


def writes_tensorboard(train):
    """It flushes in each iteration, or chance would decide which points a kill loses."""
    from megatron.training import get_tensorboard_writer

    # That folder also has transformers, which Megatron would take seconds to import.
    with patch.object(sys, "path", [*sys.path, probe.ORDERS["tensorboard"]]):
        import_module("torch.utils.tensorboard")

    def flush(*_):
        if writer := get_tensorboard_writer():
            writer.flush()

    sys.argv += ["--tensorboard-dir", "curves"]
    before_forward.insert(0, flush)
    train()


def has_an_external_loader(train):
    streams = import_module("streams")
    streams.use(streams.RestorableStream)
    train()


def has_a_loader_that_only_saves(train):
    streams = import_module("streams")
    streams.use(streams.Stream)
    train()


def edits_its_container(train):
    """It overrides its flags in the config container. A file `reset` asks for a new optimizer."""
    from megatron.training import argument_utils

    def edited(*args, plain=argument_utils.pretrain_cfg_container_from_args, **kwargs):
        config = plain(*args, **kwargs)
        config.checkpoint.save = config.checkpoint.load = "saved"
        config.optimizer.clip_grad = 0.5
        config.validation.eval_interval = 5
        if Path("reset").exists():
            config.checkpoint.load_optim = False
        return config

    sys.argv += ["--save", "unused", "--load", "unused"]
    argument_utils.pretrain_cfg_container_from_args = edited
    train()


def is_a_fork_with_own_files(train):
    import_module("fork").use()
    train()


def has_a_copy_of_the_saving_code(train):
    """The copy also lists the checkpoints."""
    from megatron.training import checkpointing, training

    own = """
    print_rank_0(len(os.listdir(save_dir)))
    maybe_save_dataloader_state("""
    source = inspect.getsource(checkpointing.save_checkpoint)
    file = probe.RECORD / f"saving_{os.getpid()}.py"
    source = source.replace("\n    maybe_save_dataloader_state(", own)
    file.write_text(source)
    copy = vars(checkpointing) | {"__name__": "saving"}
    exec(compile(source, file, "exec"), copy)
    training.save_checkpoint = copy["save_checkpoint"]
    train()
