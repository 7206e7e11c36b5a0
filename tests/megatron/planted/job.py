"""A tiny job on two GPUs with everstep's defaults, which saves, evaluates and loses a rank once.

The kill comes when the newest snapshot is ahead of the checkpoint, as in most real failures.
"""

import os
import re
import runpy
import shutil
import signal
import sys
import threading
import traceback
from functools import partial
from pathlib import Path, PosixPath

from benchmarks.lib import fake_nvml
from everstep.elastic.agent import spawn
from tests.add_ons import add_on
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.planted import places
from tests.megatron.support.jobs import TINY, run_job
from tests.megatron.support.mock_host import use_fake_driver
from tests.support import forked

FLAGS = *TINY, "--train-iters 10 --eval-iters 1"
SAVES = "--save saved --load saved --save-interval 5"
ENGINE = {"transformer_engine": True}
"""Without its Adam, stock Megatron cannot load a distributed optimizer."""
LIMIT_SECONDS = 400
RELAUNCHES = 2
PROLOGUE = """
import os, signal


def pretrain_with_a_kill(config, datasets, kind, forward_step, **options):
    def step(iterator, model):
        # --faults cannot name an iteration of a job that has lost its hooks.
        is_due = global_vars.get_train_state().iteration == 9 and os.environ["RANK"] == "1"
        if is_due and os.system("mkdir killed 2> /dev/null") == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return forward_step(iterator, model)

    pretrain(config, datasets, kind, step, **options)


"""


def run(folder, nvml, place=None, fault=None, settings=()):
    """Return the job and the places at which `fault` has fired, or without one, all its places."""
    script = folder / "train.py"
    script.write_text(PROLOGUE + FOCAL.read_text().replace("pretrain(", "pretrain_with_a_kill("))
    log = folder / "places"
    variables = {places.LOG: str(log)}
    if place:
        variables |= {places.PLACE: place, places.FAULT: fault}
    driver = fake_nvml.FakeDriver(folder / "driver", {"count": 2, "emulated": 1})
    patches = partial(_use_nvml, nvml, driver.script), _share_imports, partial(_plant, variables)
    # `run_job` would shorten this, and so hide that a GPU is kept out.
    settings = "health.quarantine_seconds=60", *settings
    job = run_job(
        folder / "job", *FLAGS, SAVES, script=script, patches=patches, settings=settings, **ENGINE
    )
    return job, places.read(log)


def check(job, stock):
    """Assert that the job has survived its kill, has torchrun's losses, and has kept its GPUs."""
    output = job.run.output
    assert job.run.exit_code == 0, output
    assert (job.folder / "killed").exists(), output
    # An attempt may leave out a GPU, to see whether the error goes with it, but must keep no step.
    replicas = [len(plan["degrees"]) for plan in job.entries("plan")]
    *_, last = (it for it in job.run.journal if it["event"] in ("start", "restart", "bans"))
    banned = [ban for ban in last.get("bans", ()) if ban.get("devices")]
    assert replicas[-1] == 2 and not banned and not job.entries("quarantined"), output
    printed = re.findall(r"iteration +(\d+)/.*? loss: (\S+)", output)
    losses = stock(*FLAGS, ranks=2, **ENGINE).losses
    expected = {number: float(f"{loss:.6E}") for number, loss in enumerate(losses, 1)}
    found = {int(number): float(loss) for number, loss in printed}
    assert found == expected, output


def _plant(variables):
    os.environ.update(variables)
    os.environ["PYTHONPATH"] = f"{Path(__file__).with_name('startup')}:{os.environ['PYTHONPATH']}"
    places.install()


def _use_nvml(library, answers):
    # The rest of that folder would change what Megatron imports.
    own = answers.with_name("pynvml")
    own.mkdir(exist_ok=True)
    shutil.copy(add_on("nvrx") / "pynvml.py", own)
    sys.path.append(str(own))
    use_fake_driver(library, answers)


def _share_imports():
    """A patch: later launches and commands without hooks are forks too, at a fifth of the cost."""
    servers = []
    app = forked.app
    start_server = spawn.ForkServer.__init__

    def launch(arguments):
        servers.extend(forked.new_fork_server() for _ in range(RELAUNCHES))
        limit = threading.Timer(LIMIT_SECONDS, os.kill, (os.getpid(), signal.SIGKILL))
        limit.daemon = True
        limit.start()
        app(arguments)

    def adopt(self, *arguments):
        if not servers:
            return start_server(self, *arguments)
        self.answers_due = 1
        self.control, self._process = servers.pop()
        return None

    forked.app = launch
    spawn.ForkServer.__init__ = adopt
    os.posix_spawnp = _fork_command


def _fork_command(_python, command, _variables, setsigdef):
    from megatron.core import safe_globals
    from megatron.core.datasets import utils

    if pid := os.fork():
        return pid
    # With these two changes, Megatron's wheel also runs and resumes without hooks.
    utils.compile_helpers = lambda: None
    safe_globals.SafeDCPUnpickler._SAFE_CLASSES |= {(PosixPath.__module__, "PosixPath")}
    for number in {*setsigdef} - {signal.SIGPIPE}:
        signal.signal(number, signal.SIG_DFL)
    sys.argv = [word for word in command[1:] if word != "-u"]
    sys.stdout.reconfigure(line_buffering=True)
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
