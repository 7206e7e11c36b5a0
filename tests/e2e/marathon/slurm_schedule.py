"""Chooses the order of the troubles on Slurm."""

from tests.e2e.marathon.course import draw_schedule
from tests.e2e.marathon.hung_saver import hang_saver
from tests.e2e.marathon.on_slurm import (
    break_link,
    kill_gpu,
    kill_launcher,
    lose_node,
    preempt,
    preempt_twice,
    repair_node,
    time_limit,
)
from tests.e2e.marathon.outages import cut_off_in_save, fill_quota_at_start, stall_all, stall_leader
from tests.e2e.marathon.stalled_etcd import stall_etcd
from tests.e2e.marathon.troubles import kill_rank, kill_rank_in_save

AT_ANY_TIME = kill_rank, kill_rank_in_save, stall_all, stall_leader, fill_quota_at_start
AT_ANY_TIME += hang_saver, stall_etcd
ENDINGS = time_limit, preempt, preempt_twice
NODE_EVENTS = lose_node, kill_gpu, break_link, repair_node, kill_launcher, cut_off_in_save
TROUBLES = {each.__name__: each for each in (*AT_ANY_TIME, *ENDINGS, *NODE_EVENTS)}


def schedule(rng):
    """Allocations end while the bits are still torchrun's, and while nodes are lacking."""
    first, second = rng.sample(ENDINGS, 2)
    # These come while nodes can be replaced, since the pair test needs three.
    hardware = rng.sample([kill_gpu, break_link], 2)
    later = [lose_node, second, repair_node]
    later.insert(rng.randint(0, len(later)), kill_launcher)
    # No node is idle after the faults of hardware, so the job needs the one that was cut off.
    return draw_schedule(rng, [first, *hardware, cut_off_in_save, *later], AT_ANY_TIME)
