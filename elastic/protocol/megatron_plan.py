"""Another name for `elastic.protocol.plan.Plan`."""

from everstep.elastic.protocol.plan import Plan

MegatronPlan = Plan
