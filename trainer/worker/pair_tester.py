"""The child process in which a worker tests its network between two plans."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from multiprocessing.connection import Connection

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.protocol.pair_tests import PairTested, RunPairTest
from everstep.trainer.base.children import Child
from everstep.trainer.burn_in.pair_rank import last_report, run_rank, with_exit
from everstep.trainer.burn_in.pair_spec import PairRank
from everstep.trainer.hooks.preloading import set_variables
from everstep.trainer.script import code_archive

NETWORK_PREFIXES = ("NCCL_", "OFI_NCCL_", "FI_", "UCX_")


class PairTester:
    """Runs a worker's part of `order` on its `gpu`. Call `result` once the `child` has ended.

    `others` are inherited connections that the child must close.
    """

    def __init__(
        self, spec: WorkerSpec, gpu: int, order: RunPairTest, others: Collection[Connection]
    ) -> None:
        self._member = spec.member
        self._order = order
        (pair,) = order.pairs
        own = PairRank(
            name=str(spec.member.device),
            gpu=gpu,
            rank=pair.members.index(spec.member),
            size=len(pair.members),
            rendezvous=pair.rendezvous,
            prefix=f"{order.generation}/pair test {order.at}",
            seconds=order.seconds,
            token=spec.token,
            avoids_nvlink=order.avoids_nvlink,
        )
        self.child = Child(partial(_run, own), others)

    def result(self) -> PairTested:
        """Return what the child has found, or how it died."""
        report = last_report(self.child.connection)
        seconds, error, has_run = with_exit(report, self.child.join(), self._order.seconds)
        return PairTested(self._order.at, self._member, seconds, error, has_run)


def _run(own: PairRank, worker: Connection) -> None:
    # NCCL needs the settings, such as its adapters, that the script makes before its imports.
    code = code_archive.current()
    for each in code.imports if code else ():
        changes = each.variables.items()
        set_variables({name: it for name, it in changes if name.startswith(NETWORK_PREFIXES)})
    run_rank(worker, own)
