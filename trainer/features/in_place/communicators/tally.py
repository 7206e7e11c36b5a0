"""Decides whether the members of a communicator are *in step*: all that any of them has launched
has its counterpart on the others.

Each member condenses its launches into one number, its *share*. The shares add up to zero if all
members are present and in step, and otherwise only by a chance of one in 2^61. A store or a tree
can thus compare any number of members by addition.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Final

MODULUS: Final = 2**61 - 1


def digest(*values: object) -> int:
    """Return a number that is the same in all processes for the same values."""
    return int.from_bytes(blake2b(repr(values).encode(), digest_size=8).digest()) % MODULUS


@dataclass(slots=True)
class Tally:
    """What one member has launched in a communicator, beyond what torch counts.

    Sizes count too, because a rank may have computed one from the result of an aborted collective.
    """

    rank: int
    size: int
    common_bytes: int = 0
    """The bytes of the collectives whose size is the same on all ranks."""
    surplus_bytes: int = 0
    """How much more this rank has sent than received in all-to-alls."""
    messages: Counter[tuple[int, int]] = field(default_factory=Counter)
    """For each source and destination, the bytes in the upper bits and the number in the lower."""
    collectives: int = 0
    """Those that torch's count lacks, because CUDA graphs have replayed them."""

    def add(self, other: Tally) -> None:
        """Count the launches of an `other` tally too."""
        self.collectives += other.collectives
        self.common_bytes += other.common_bytes
        self.surplus_bytes += other.surplus_bytes
        self.messages.update(other.messages)

    def since(self, earlier: Tally) -> Tally:
        """Return the launches that an `earlier` copy of this tally lacks."""
        return replace(
            self,
            collectives=self.collectives - earlier.collectives,
            common_bytes=self.common_bytes - earlier.common_bytes,
            surplus_bytes=self.surplus_bytes - earlier.surplus_bytes,
            messages=self.messages - earlier.messages,
        )

    def add_message(self, source: int, destination: int, size: int) -> None:
        """Count a send or a receive of `size` bytes."""
        if source != destination:
            self.messages[source, destination] += (size << 64) + 1

    def share(self, collectives: int) -> int:
        """Return this member's share, given the number of collectives that torch has counted."""
        collectives += self.collectives
        # Each member's second term cancels the first term of the next one.
        common = (collectives, self.common_bytes)
        following = (self.rank + 1) % self.size
        share = digest(self.rank, common) - digest(following, common) + self.surplus_bytes
        for pair, amount in self.messages.items():
            share += digest(pair, amount) * (1 if pair[0] == self.rank else -1)
        return share % MODULUS
