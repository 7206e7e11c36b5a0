"""The deadlines of the simulated jobs whose steps take half a second, and whose faults seconds.

With the product's defaults, hardly any deadline would pass in such a job, so these are shorter.
`OutageRun` has faults of minutes, and the defaults.
"""

from everstep.elastic.config.health import HealthConfig

LIMITS = HealthConfig(
    spawn_timeout_seconds=60.0,
    lease_seconds=5.0,
    leader_lease_seconds=2.0,
    drain_timeout_seconds=25.0,
    quiesce_timeout_seconds=6.0,
    rebuild_timeout_seconds=5.0,
    collective_timeout_seconds=3.0,
    corroboration_seconds=1.0,
    agent_timeout_seconds=1.0,
    max_recoveries=200,
    max_fruitless_recoveries=50,
    flap_window_seconds=20.0,
    quarantine_seconds=10.0,
    quarantine_max_seconds=20.0,
)
"""For controllers and workers."""
AGENT_LIMITS = HealthConfig(drain_timeout_seconds=20.0, lease_seconds=3.0)
WATCH_LIMITS = HealthConfig(
    heartbeat_seconds=0.5,
    heartbeat_timeout_seconds=1000.0,
    stopped_timeout_seconds=1000.0,
    spawn_timeout_seconds=1000.0,
    progress_floor_seconds=2.0,
    progress_factor=2.0,
    progress_initial_seconds=60.0,
)
"""For heartbeats, which only reveal stalls here. The fault injector reports hung workers."""
