"""`on_fewer_replicas.py FULL_WORLD_SIZE SCRIPT FLAGS` runs a script as a job that has shrunk."""

import os
import runpy
import sys
from importlib import import_module
from pathlib import Path

from everstep.trainer.features.fewer_replicas import audit
from everstep.trainer.features.fewer_replicas import padding as fewer_replicas_padding
from everstep.trainer.features.fewer_replicas import world as fewer_replicas
from everstep.trainer.features.fewer_replicas.batch import BatchPlan
from everstep.trainer.hooks import hooks

# A planted bug: the wrapper of this name lets padding count.
if planted := os.environ.get("PADDING_COUNTS_IN"):
    assert hasattr(fewer_replicas_padding, planted)
    setattr(fewer_replicas_padding, planted, lambda step, call: call())

feature = import_module("everstep.trainer.features.fewer_replicas.feature")
hooks.install([feature.DUMMY_MICROBATCHES, feature.FEWER_REPLICAS])
fewer_replicas.attach(int(sys.argv[1]), BatchPlan(keeps_graphs="KEEPS_GRAPHS" in os.environ))
sys.argv = sys.argv[2:]
sys.path.insert(0, str(Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
assert not audit.problem(), audit.problem()
