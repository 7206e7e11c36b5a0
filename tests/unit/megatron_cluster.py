"""A job as its planner sees it, without a controller."""

from builders import devices_of

from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.shape.job_shape import preferred_devices
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.protocol.topology import Member


class Cluster:
    """A job with its first plan, on nodes of `per_node` devices, or on the given `devices`."""

    def __init__(self, shape, per_node=0, spares=0, devices=()):
        self.shape, self.devices = shape, devices or devices_of(shape, per_node, spares)
        self.plans = {}
        self.plan()

    def situation(self, *without, **changes):
        lost = set(without)
        workers = {d: Member(d, 1) for n, d in enumerate(self.devices) if n not in lost}
        preferred = preferred_devices(self.shape, self.devices)
        return PlannerInput(len(self.plans) + 1, workers, self.plans, "", preferred, **changes)

    def plan(self, *without, saves_first=False, **changes):
        """The next plan, without the devices that have these numbers."""
        agents = {d.node: AgentRecord(d.node, 1, (), (), "") for d in self.devices}
        restart = Restart(RestorePoint(-1), -1, agents, saves_first=saves_first)
        plan = plan_restart(self.shape, self.situation(*without, **changes), restart)
        if not isinstance(plan, NoPlan):
            self.plans[plan.generation] = plan
        return plan

    def ranks(self):
        """The number of the device of each rank of the newest plan."""
        plan = self.plans[len(self.plans)]
        by_rank = sorted(plan.placement, key=lambda each: plan.megatron_rank(each.coordinate))
        return [self.devices.index(member.device) for _, member in by_rank]
