"""Plants mistakes in the exchange of gradients with a guest."""

from functools import partial


def _instead_of_adding(add):
    """`add(plain)` takes the place of adding the guest's gradients."""
    from everstep.trainer.features.reduced_tp.guest_exchange import GuestExchange

    begin = GuestExchange.training_begins

    def beginning(exchange, *args):
        begin(exchange, *args)
        plain = exchange._gradients.add
        exchange._gradients.add = lambda flow: (
            add(partial(plain, flow)) if flow == "gradients" else plain(flow)
        )

    GuestExchange.training_begins = beginning


def added_twice():
    _instead_of_adding(lambda plain: (plain(), plain()))
