"""Unpickling runs code, so the product never does it with what somebody else wrote.

The source of the product is searched for the means. What remains is `multiprocessing.Pipe`, and one
file that the job has signed. One process makes both ends of a pipe, keeps one and gives the other
to its child. It has no address to which anybody else could connect.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

import msgspec
import pytest
from source_trees import PRODUCT

from everstep.elastic.protocol.messages import AgentMessage
from everstep.elastic.worker.link import Assigned

UNPICKLERS = {
    *("pickle", "_pickle", "marshal", "shelve", "dbm", "cloudpickle", "dill", "joblib"),
    *("multiprocessing.managers", "multiprocessing.shared_memory", "torch.distributed.rpc"),
}
ALLOWED_OF_MULTIPROCESSING = {"Pipe", "Connection", "wait", "StorageWeakRef", "util", "Popen"}
"""`StorageWeakRef` only identifies memory, and `util` only tells a directory. `Popen` starts no
process: it is changed for those of a user's script."""
CALLS = {
    *("read_metadata", "read_pickle", "unsafe_load", "full_load", "Unpickler"),
    *("all_gather_object", "gather_object", "broadcast_object_list", "scatter_object_list"),
    *("send_object_list", "recv_object_list"),
}
EXCEPTIONS = {
    "everstep.trainer.inspection.copies": {"pickle"},
    "everstep.trainer.tools.weights.torch_dist": {"pickle"},
}
"""They only write pickles: into such a pipe, and as `.metadata` for readers of PyTorch."""
OF_PARENT = {
    f"everstep.trainer.{it}": {"pickle"} for it in ("worker.supervisor", "base.assignment")
}
"""A worker pickles an assignment for its own child, and relays none from its agent."""
OF_SAVER = {
    "everstep.trainer.hooks.own_gpu": {"spawn"},
    "everstep.trainer.features.checkpoints.checkpointing.savers": {
        "JoinableQueue",
        "multiprocessing.managers",
    },
}
"""They use only the pipes and queues that Megatron has between a rank and its own children."""
SIGNED_BY_JOB = {"everstep.trainer.features.warm_up.recipe": {"pickle"}}
"""It gets rank 0's file only if that has the job's signature: test_warm_up_recipe.py tries that."""
INERT = {"everstep.trainer.model.torch_records": {"pickle"}}
"""It reads that of Megatron, and gives it nothing to call: tests/e2e/weights tries that."""


def unpickling(tree: ast.AST) -> Iterator[str]:
    """What in a module reads pickles, or could."""
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=names):
                yield from (each.name for each in names if each.name in UNPICKLERS)
            case ast.ImportFrom(module=str(module), names=names):
                found = {each.name for each in names}
                if module in UNPICKLERS:
                    yield module
                elif "multiprocessing" in module.split("."):
                    yield from found - ALLOWED_OF_MULTIPROCESSING
                elif module == "torch":
                    yield from found & {"load"}
                yield from found & CALLS
            case ast.Call(func=ast.Attribute(attr=name), keywords=options):
                given = {each.arg: ast.unparse(each.value) for each in options}
                if name in CALLS or given.get("allow_pickle", "False") != "False":
                    yield name
                if name.endswith("Queue") and "multiprocessing" in ast.unparse(node.func):
                    yield name
                if "Unsafe" in given.get("Loader", ""):
                    yield "yaml.load"
                if ast.unparse(node.func) == "torch.load" and given.get("weights_only") != "True":
                    yield "torch.load"


def test_an_agent_cannot_send_a_pickled_assignment() -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode(Assigned(b"")), type=AgentMessage)


def test_the_product_unpickles_nothing_of_others() -> None:
    found = {name: set(unpickling(tree)) for name, tree in PRODUCT.items()}
    known = EXCEPTIONS | INERT | OF_PARENT | OF_SAVER | SIGNED_BY_JOB
    assert {name: means for name, means in found.items() if means} == known
    for writer in EXCEPTIONS:
        uses = {each for each in ast.unparse(PRODUCT[writer]).split() if "pickle." in each}
        assert all("pickle.dumps(" in each for each in uses), uses


@pytest.mark.parametrize(
    "line",
    [
        "import pickle",
        "from pickle import loads",
        "from multiprocessing.connection import Listener",
        "from multiprocessing import Queue",
        "import multiprocessing; multiprocessing.Queue()",
        "from torch.multiprocessing import Queue",
        "from torch import load",
        "yaml.load(file, Loader=yaml.UnsafeLoader)",
        "FileSystemReader(path).read_metadata()",
        "torch.load(path)",
        "torch.load(path, weights_only=False)",
        "dist.broadcast_object_list(found)",
        "np.load(path, allow_pickle=True)",
    ],
)
def test_each_means_is_found(line: str) -> None:
    assert set(unpickling(ast.parse(line)))
