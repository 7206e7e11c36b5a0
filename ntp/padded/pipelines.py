"""Divides a model's layers among the pipeline stages of a guest that has lost some. Pure.

A replica at TP4 x PP8 that loses a node can continue at TP4 x PP6. Its layers keep their shapes, so
it needs neither padding nor new kernels. They are cut into `stages * chunks` virtual stages, which
the pipeline ranks take in turn. Its send/recv splits follow the layers, whichever stages of the
full replicas have them.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.ntp.layout.coordinate import Coordinate


def layers_of_virtual_stages(layers: int, stages: int, chunks: int) -> list[int]:
    """Return the number of layers in each virtual stage, in the order of the forward pass.

    If they cannot be equal, the stages with the loss and the embedding are the first to get fewer.
    """
    each, larger = divmod(layers, stages * chunks)
    first_larger = 1 if larger < stages * chunks - 1 else 0
    return [each + (first_larger <= n < first_larger + larger) for n in range(stages * chunks)]


def layers_per_rank(layers: int, stages: int, chunks: int = 1) -> int:
    """Return the layers that bound a rank's time and memory: the largest virtual stage decides."""
    return chunks * -(-layers // (stages * chunks))


def fastest_chunks(layers: int, stages: int, fewest_layers: int, microbatches: float) -> int:
    """Return the number of virtual stages per rank that gives the shortest step.

    More of them shorten the pipeline's bubble, but may divide the layers less evenly. They also
    send more, so the largest keeps at least `fewest_layers`.
    """

    def time(chunks: int) -> float:
        return layers_per_rank(layers, stages, chunks) * (microbatches + (stages - 1) / chunks)

    most = min(layers // stages, -(-layers // (stages * fewest_layers)))
    return min(range(1, max(1, most) + 1), key=time)


def linked_places(places: Iterable[Coordinate], stage: int | None) -> list[Coordinate]:
    """Return the ranks of the link of one `stage`, or of all, in the order that guests serve them.

    Earlier stages come first. A later one asks for gradients only in its last forward pass, for
    which it needs the earlier ones, so these must never wait for their turn behind it.
    """
    linked = (place for place in places if stage in (None, place.stage))
    return sorted(linked, key=lambda place: (place.stage, place))
