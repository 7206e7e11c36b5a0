"""The rendezvous backend as torchrun calls it, on a real etcd."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed.elastic import rendezvous
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from everstep.elastic.store.etcd_members import EtcdMembers
from tests.e2e.torchrun.jobs import SECONDS, until
from tests.integration.store.servers import etcd_members, free_ports


def handler(endpoint, **options):
    parameters = rendezvous.RendezvousParameters("everstep", endpoint, "a", 2, 3, **options)
    return get_rendezvous_handler(parameters)


def test_rounds_over_tls_with_a_spare_and_an_agent_that_fails(tmp_path):
    (port,) = free_ports(1)
    tls = EtcdMembers({0: ("127.0.0.1", port, 1)}, tmp_path / "etcd.pem")
    tls.make_certificate()
    files = {"ca": tls.certificate, "cert": tls.certificate, "key": tls.key}
    given = tls.options(0, tls.certificate, tls.key)
    options = [f"--{n}={v}" for n, v in given.items() if n[0] in "ckt"]
    options += [f"--{n}-client-urls=https://127.0.0.1:{port}" for n in ("listen", "advertise")]
    with etcd_members(tmp_path, 1, *options), ThreadPoolExecutor(4) as threads:
        x, y, a, spare, unused = (
            handler(f"127.0.0.1:{port}", name=name, last_call_timeout=0.1, **files)
            for name in "xyasu"
        )

        def come(*agents):
            return [threads.submit(each.next_rendezvous) for each in agents]

        def ranks(coming):
            return [each.result(SECONDS).rank for each in coming]

        assert ranks(come(x, y)) == [0, 1] and not x.num_nodes_waiting()
        third = come(a)
        until(x.num_nodes_waiting)
        assert ranks(come(x, y) + third) == [0, 1, 2]

        fourth = come(spare)
        until(lambda: len(y._seats) == 4)
        assert not y.num_nodes_waiting()
        try:
            raise RuntimeError("its workers failed too often")
        except RuntimeError:
            x.shutdown()
        until(y.num_nodes_waiting)
        assert ranks(fourth + come(y, a)) == [0, 1, 2]

        (fifth,) = come(unused)
        for each in (spare, y, a):
            each.shutdown()
        assert isinstance(fifth.exception(SECONDS), rendezvous.RendezvousClosedError)
        unused.shutdown()

        alone = handler(f"127.0.0.1:{port}", join_timeout=0.5, **files)
        with pytest.raises(rendezvous.RendezvousTimeoutError, match="and 2 are needed"):
            alone.next_rendezvous()
        alone.shutdown()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"password": "x"}, "Use password_env"),
        ({"protocol": "https"}, "protocol.* accepts ca, cert"),
    ],
)
def test_options_that_it_cannot_use_are_refused(options, words):
    with pytest.raises(ValueError, match=words):
        handler("127.0.0.1:1", **options)
