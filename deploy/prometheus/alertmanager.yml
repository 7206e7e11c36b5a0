# An example Alertmanager configuration. Each job gets one notification for its critical alerts, and
# one for all its other alerts. Replace the two receivers with your own.
route:
  receiver: day
  group_by: [cluster, namespace, job]
  group_wait: 30s
  group_interval: 5m
  repeat_interval: 12h
  routes:
    - receiver: now
      matchers: [severity="critical"]
      repeat_interval: 1h

# Suppress the alerts that are consequences of another alert.
inhibit_rules:
  - source_matchers: [alertname=~"EverstepHalted|EverstepTargetMissing"]
    target_matchers:
      - alertname=~"Everstep.+"
      - alertname!~"EverstepHalted|EverstepTargetMissing|EverstepNotStarting"
    equal: [cluster, namespace, job]
  - source_matchers: [alertname="EverstepNoLeader"]
    target_matchers: [alertname=~"EverstepNotStepping|EverstepRecoverySlow|EverstepGoodputLow"]
    equal: [cluster, namespace, job]
  # EverstepNotStepping still pages, because the same outage may have stopped training.
  - source_matchers: [alertname="EverstepFilesNotWritten"]
    target_matchers:
      - alertname=~"EverstepGoodputLow|EverstepCheckpointOld|EverstepRecoverySlow"
    equal: [cluster, namespace, job]
  - source_matchers: [alertname=~"EverstepNotStepping|EverstepFilesNotWritten"]
    target_matchers: [alertname="EverstepSnapshotOld"]
    equal: [cluster, namespace, job]
  - source_matchers: [alertname="EverstepHang"]
    target_matchers: [alertname="EverstepFailure"]
    equal: [cluster, namespace, job, host, gpu, iteration, kind, line]

receivers:
  - name: now
    webhook_configs: [{url: "http://127.0.0.1:9095/now"}]
  - name: day
    webhook_configs: [{url: "http://127.0.0.1:9095/day"}]
