"""The forming of reduced-TP replicas from the workers that full-TP replicas do not need. Pure.

A group of replicas that lacks GPUs may continue with fewer TP ranks or stages, and is then
called a *guest*. Its TP groups stay inside an NVLink domain if those of the full replicas must. It
has no neighbors to keep, because it runs without DeepEP and Userbuffers.

`Leftovers.allot` only counts the healthy GPUs of each domain. So many choices can be compared, and
the order of the failures does not matter. `Leftovers.place` then assigns the workers for one
choice, and moves ranks of full replicas only if the guests do not fit around them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from enum import Enum, auto
from functools import cached_property
from itertools import chain, groupby, product, starmap
from operator import itemgetter

from everstep.elastic.planning.placing.domains import Anywhere, Block, capacity, per_node
from everstep.elastic.planning.placing.full_replicas import Regrouping
from everstep.elastic.planning.placing.placement import Row
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.ntp.layout.coordinate import Coordinate


class Sharing(Enum):
    """The strategies for dividing the free workers among several guests."""

    IN_PLACE = auto()
    """Each guest leaves the later ones as many workers as have survived in their own replicas. Only
    this strategy depends on where the ranks were."""
    EVENLY = auto()
    """The workers are divided evenly among the fewest guests that can take them all."""
    BEST_FIRST = auto()


class _Stock:
    """The GPUs that guests can get. `domains` counts the domains that have each number of GPUs.

    Full replicas use a domain's GPUs in blocks of `block`. Guests get the remainders, and may break
    up `surplus` blocks in whichever domains suit them.
    """

    def __init__(self, domains: Mapping[int, int], block: int, surplus: int) -> None:
        self._domains = Counter(domains)
        self._block = block
        self._surplus = surplus

    def copy(self) -> _Stock:
        return _Stock(self._domains, self._block, self._surplus)

    def take(self, degree: int, wanted: int) -> list[tuple[int, int]]:
        """Take GPUs for up to `wanted` TP groups.

        Each item of the result has the GPUs that some domain had, and the TP groups that it gave.
        """
        domains = self._domains
        block = self._block
        taken = list[tuple[int, int]]()
        while wanted:
            if fitting := [(gpus % block, gpus) for gpus in domains if gpus % block >= degree]:
                remainder, gpus = min(fitting)
                alike = domains[gpus]
            elif self._surplus:
                # The largest remainder is the closest to giving one more TP group.
                remainder, gpus = max((n % block + block, n) for n in domains if n >= block)
                alike = 1
                self._surplus = self._surplus - 1
            else:
                break
            groups = min(wanted, remainder // degree)
            times = min(alike, wanted // groups)
            domains[gpus - groups * degree] += times
            domains[gpus] -= times
            if not domains[gpus]:
                del domains[gpus]
            taken += [(gpus, groups)] * times
            wanted -= groups * times
        return taken


class Leftovers:
    """The workers that are left for guests if `count` groups of replicas run at full TP."""

    def __init__(self, regrouping: Regrouping, count: int) -> None:
        self._regrouping = regrouping
        self._count = count
        self._shape = regrouping.shape
        self._together = self._shape.megatron.replicas_together
        locality = regrouping.locality
        gpus = regrouping.gpus
        used = count * regrouping.group_size
        self._left = gpus.total() - used
        if locality.binds_tensor:
            self._domains = locality.domains
            block = locality.required
            surplus = (capacity(gpus, block) - used) // block
            self._stock = _Stock(Counter(gpus.values()), block, surplus)
        else:
            # All that is left is one remainder.
            self._domains = Anywhere()
            self._stock = _Stock({self._left: 1}, self._left + 1, 0)

    def possible(self, sizes: Iterable[GuestSize]) -> list[GuestSize]:
        """Return those of the `sizes` for which there are enough workers, each on its own."""
        return list(self._possible(sizes, self._stock))

    def allot(self, sizes: Sequence[GuestSize], sharing: Sharing) -> list[GuestSize]:
        """Form as many guests as possible, each of the first size for which workers are left."""
        shape = self._shape
        stock = self._stock.copy()
        guests = list[GuestSize]()
        left = self._left
        stages = shape.stages
        for index in range(len(self._regrouping.groups) - self._count):
            if not (gpus := left):
                break
            # Shares are rounded to whole TP ranks of the job's pipeline.
            if sharing is Sharing.IN_PLACE:
                gpus -= sum(own - own % stages for _, own in self._groups[index + 1 :])
            elif sharing is Sharing.EVENLY:
                fewest = -(-(left // stages) // (shape.tensor * self._together))
                gpus = -(-(left // stages) // fewest) * stages if fewest > 1 else left
            if size := next(self._possible((s for s in sizes if s.gpus <= gpus), stock), None):
                stock.take(size.degree, size.replicas * size.stages)
                guests.append(size)
                left -= size.gpus
            elif sharing is not Sharing.IN_PLACE:
                break
        return guests

    def place(self, guests: Sequence[GuestSize]) -> tuple[dict[int, Row], list[tuple[int, ...]]]:
        """Assign workers to the full replicas, and to the first `guests` that `allot` formed.

        Returns the workers of all replicas, and the replicas of each guest.
        """
        if not guests:
            return self._whole, []
        replicas = self._replicas(guests)
        places = [
            [Coordinate(replica, stage, slot) for slot in slots]
            for size, own in zip(guests, replicas, strict=True)
            for replica in own
            for stage, slots in product(range(size.stages), [self._slots(replica, size.degree)])
        ]
        whole = self._whole
        free = self._free
        domains = self._domains
        blocks = self._blocks(places, free)
        unused = domains.count(per_node(member.device for member in free))
        if (chosen := domains.settle(blocks, unused)) is None:
            chosen = self._as_allotted(guests, unused)
            reserved = Counter[int]()
            for domain, block in zip(chosen, blocks, strict=True):
                reserved[domain] += len(block)
            whole = self._regrouping.place(self._count, reserved)
            free = self._left_by(whole)
            blocks = self._blocks(places, free)
        placed = map(RankPlacement, chain(*places), chain(*domains.fill(blocks, chosen, free)))
        rows = groupby(placed, lambda assignment: assignment.coordinate.replica)
        return whole | {replica: tuple(row) for replica, row in rows}, replicas

    def _possible(self, sizes: Iterable[GuestSize], stock: _Stock) -> Iterator[GuestSize]:
        stages = self._shape.stages
        most = dict[int, int]()
        for size in sizes:
            if size.degree not in most:
                taken = stock.copy().take(size.degree, self._together * stages)
                most[size.degree] = sum(map(itemgetter(1), taken))
            if size.replicas * size.stages <= most[size.degree]:
                yield size

    @cached_property
    def _whole(self) -> dict[int, Row]:
        """The workers of the full replicas, if these need not move for guests."""
        return self._regrouping.place(self._count)

    @cached_property
    def _free(self) -> set[Member]:
        return self._left_by(self._whole)

    def _left_by(self, whole: Mapping[int, Row]) -> set[Member]:
        return self._regrouping.workers.difference(map(itemgetter(1), chain(*whole.values())))

    def _own(self, replica: int) -> int:
        """Count the survivors of a replica that no full replica has taken."""
        return len(self._free.intersection(self._regrouping.survivors[replica]))

    @cached_property
    def _groups(self) -> list[tuple[range, int]]:
        """The replicas and the number of survivors of each group that may become a guest."""
        regrouping = self._regrouping
        groups = map(regrouping.replicas, sorted(regrouping.groups[self._count :]))
        counted = ((group, sum(map(self._own, group))) for group in groups)
        return sorted(counted, key=itemgetter(1), reverse=True)

    def _replicas(self, guests: Sequence[GuestSize]) -> list[tuple[int, ...]]:
        """Choose each guest's replicas. The largest guest gets those with the most survivors."""
        before = self._regrouping.before
        result = list[tuple[int, ...]]([()] * len(guests))
        largest_first = sorted(range(len(guests)), key=lambda index: -guests[index].gpus)
        for index, (group, _) in zip(largest_first, self._groups, strict=False):
            fullest = sorted(group, key=lambda r: (-self._own(r), r not in before))
            result[index] = tuple(sorted(fullest[: guests[index].replicas]))
        return result

    def _slots(self, replica: int, degree: int) -> list[int]:
        """Choose a replica's `degree` TP ranks: those with most survivors, then those that ran."""
        tensor = self._shape.tensor
        survivors = self._regrouping.survivors[replica]
        present = Counter(n % tensor for n, member in enumerate(survivors) if member in self._free)
        active = {place.slot for place, _ in self._regrouping.before.get(replica, ())}
        return sorted(sorted(range(tensor), key=lambda s: (-present[s], s not in active))[:degree])

    def _blocks(self, places: Sequence[Sequence[Coordinate]], free: Set[Member]) -> list[Block]:
        """Return the `free` survivors of the TP groups that have these `places`."""

        def survivor(replica: int, stage: int, slot: int) -> Member | None:
            member = self._regrouping.survivors[replica][stage * self._shape.tensor + slot]
            return member if member in free else None

        return [list(starmap(survivor, group)) for group in places]

    def _as_allotted(self, guests: Sequence[GuestSize], unused: Counter[int]) -> list[int]:
        """Return a domain for each TP group of the `guests`, by repeating what `allot` counted.

        Among domains with equally many GPUs, it takes the one that has most `unused` ones.
        """
        alike: defaultdict[int, list[int]] = defaultdict(list)
        for domain in sorted(self._regrouping.gpus, key=lambda domain: (unused[domain], domain)):
            alike[self._regrouping.gpus[domain]].append(domain)
        stock = self._stock.copy()
        chosen = list[int]()
        for size in guests:
            for gpus, groups in stock.take(size.degree, size.replicas * size.stages):
                domain = alike[gpus].pop()
                alike[gpus - groups * size.degree].append(domain)
                chosen += [domain] * groups
        return chosen
