# Each alert is tested with one job for which it fires, and one job for which it almost fires.
#
#     promtool test rules deploy/prometheus/tests.yml
#
# Each test checks that its alert fires for the first job, and for no other job.
rule_files: [rules.yml]
evaluation_interval: 1m

tests:
  - name: EverstepHalted
    interval: 1m
    input_series:
      - {series: 'everstep_phase{job="fires", phase="halted"}', values: '0x9 1 stale'}
      - {series: 'everstep_phase{job="nearly", phase="completed"}', values: '0x9 1 stale'}
      - {series: 'everstep_phase{job="nearly", phase="halted"}', values: '0x10 stale'}
      # An earlier stage of the job completed on another host.
      - {series: 'everstep_phase{job="fires", phase="completed", instance="a"}', values: '1 stale'}
      # The incident's text changed when the job gave up.
      - {series: 'everstep_last_incident_timestamp_seconds{job="fires", line="A bug. It retries."}', values: '_x8 480 480 stale'}
      - {series: 'everstep_last_incident_timestamp_seconds{job="fires", line="Bug <b> {{ $x }} 5%."}', values: '_x10 480 stale'}
      - {series: 'everstep_attention{job="fires", advice="Fix it."}', values: '_x10 1 stale'}
      - {series: 'everstep_attention{job="fires", namespace="other", advice="Sleep."}', values: '1x20'}
      # This job was restarted, and has another leader.
      - {series: 'everstep_phase{job="again", phase="halted", instance="a"}', values: '0x9 1 stale'}
      - {series: 'everstep_phase{job="again", phase="running", instance="b"}', values: '_x11 1x600'}
    promql_expr_test:
      - expr: &halted sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepHalted"})
        eval_time: 15m
        exp_samples: &halts [{labels: '{alertname="EverstepHalted", job="fires"}', value: 1}]
      - {expr: *halted, eval_time: 8h, exp_samples: *halts}
    alert_rule_test:
      - alertname: EverstepHalted
        eval_time: 8h
        exp_alerts:
          - exp_labels: {job: fires, severity: critical}
            exp_annotations:
              summary: fires stopped before its last iteration
              runbook: Section EverstepHalted of everstep's docs/runbook.md
              description: |-
                The job cannot continue by itself.
                Latest incident: Bug <b> {{ $x }} 5%.
                Action: Fix it.

  - name: EverstepNotResumed
    interval: 1m
    input_series:
      - {series: 'everstep_phase{job="fires", phase="saved"}', values: '0x9 1 stale'}
      - {series: 'everstep_phase{job="killed", phase="running"}', values: '1x10 stale'}
      - {series: 'everstep_phase{job="idle", phase="interrupted"}', values: '0x9 1x100'}
      # A user stopped this job, but that was an earlier start on another host.
      - {series: 'everstep_stopped_by_user{job="fires", instance="a"}', values: '1 stale'}
      - {series: 'everstep_stopped_by_user{job="fires", instance="b"}', values: '_ 0x9 stale'}
      # This job waited in the queue, and then completed on another host.
      - {series: 'everstep_phase{job="nearly", phase="running", instance="a"}', values: '1x9 0 stale'}
      - {series: 'everstep_phase{job="nearly", phase="running", instance="b"}', values: '_x60 1x5 0 stale'}
      - {series: 'everstep_phase{job="nearly", phase="saved", instance="a"}', values: '0x9 1 stale'}
      - {series: 'everstep_phase{job="nearly", phase="completed", instance="b"}', values: '_x60 0x5 1 stale'}
      - {series: 'everstep_phase{job="stopped", phase="saved"}', values: '0x9 1 stale'}
      - {series: 'everstep_stopped_by_user{job="stopped"}', values: '0x9 1 stale'}
      - {series: 'everstep_phase{job="halted", phase="halted"}', values: '0x9 1 stale'}
    promql_expr_test:
      - expr: sum by (job) (max_over_time(ALERTS{alertstate="firing", alertname="EverstepNotResumed"}[3h]))
        eval_time: 130m
        exp_samples:
          - {labels: '{job="fires"}', value: 1}
          - {labels: '{job="idle"}', value: 1}
          - {labels: '{job="killed"}', value: 1}

  - name: EverstepNotStarting
    interval: 1m
    input_series:
      # This job's controller is restarted while it waits.
      - {series: 'everstep_phase{job="fires", phase="starting"}', values: '1x20 stale _ 1x20'}
      - {series: 'everstep_waiting_for_agents{job="queued"}', values: '1x40'}
      - {series: 'up{job="unseen", everstep="controller"}', values: '0x40'}
      - {series: 'up{job="database"}', values: '0x40'}
      - {series: 'everstep_waiting_for_agents{job="nearly"}', values: '1x27 stale'}
      - {series: 'everstep_phase{job="nearly", phase="running"}', values: '_x29 1x20'}
      - {series: 'up{job="completed", everstep="controller"}', values: '1 0x40'}
      - {series: 'everstep_leader{job="completed"}', values: '1 stale'}
      # Both jobs were stopped. One had a controller evicted, and the other got a wrong flag.
      - {series: 'everstep_stopped_by_user{job="stopped"}', values: '1 stale'}
      - {series: 'everstep_waiting_for_agents{job="stopped"}', values: '_ 1x40'}
      - {series: 'everstep_stopped_by_user{job="refused"}', values: '1 stale'}
      - {series: 'everstep_waiting_for_agents{job="refused", problem="--wieght"}', values: '_ 1x40'}
    promql_expr_test:
      - expr: sum by (job) (max_over_time(ALERTS{alertstate="firing", alertname="EverstepNotStarting"}[1h]))
        eval_time: 40m
        exp_samples:
          - {labels: '{job="fires"}', value: 1}
          - {labels: '{job="queued"}', value: 1}
          - {labels: '{job="refused"}', value: 1}
          - {labels: '{job="unseen"}', value: 1}

  - name: EverstepNotStepping
    interval: 1m
    input_series:
      - {series: 'everstep_trained_timestamp_seconds{job="fires"}', values: '0x20'}
      - {series: 'everstep_usual_step_seconds{job="fires"}', values: '20x20'}
      # This job has long steps.
      - {series: 'everstep_trained_timestamp_seconds{job="nearly"}', values: '0x20'}
      - {series: 'everstep_usual_step_seconds{job="nearly"}', values: '60x20'}
      # This job is training between two snapshots.
      - {series: 'everstep_last_commit_timestamp_seconds{job="spaced"}', values: '0x20'}
      - {series: 'everstep_trained_timestamp_seconds{job="spaced"}', values: '0+60x20'}
      - {series: 'everstep_usual_step_seconds{job="spaced"}', values: '20x20'}
      # This job is waiting for its nodes.
      - {series: 'everstep_trained_timestamp_seconds{job="starts"}', values: '0x20'}
      - {series: 'everstep_usual_step_seconds{job="starts"}', values: '0x20'}
      - {series: 'everstep_phase{job="starts", phase="starting"}', values: '1x20'}
      # This job has ended.
      - {series: 'everstep_trained_timestamp_seconds{job="over"}', values: '0x20'}
      - {series: 'everstep_usual_step_seconds{job="over"}', values: '20x20'}
      - {series: 'everstep_phase{job="over", phase="saved"}', values: '1x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepNotStepping"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="EverstepNotStepping", job="fires"}', value: 1}]

  - name: EverstepNoLeader
    interval: 1m
    input_series:
      - {series: 'everstep_leader{job="fires", instance="a"}', values: '1 1 0x10'}
      - {series: 'everstep_leader{job="fires", instance="b"}', values: '0x12'}
      - {series: 'everstep_leader{job="nearly", instance="a"}', values: '1 1 0x10'}
      - {series: 'everstep_leader{job="nearly", instance="b"}', values: '0 0 1x10'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepNoLeader"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EverstepNoLeader", job="fires"}', value: 1}]

  - name: EverstepTargetMissing
    interval: 1m
    input_series:
      - {series: 'everstep_leader{job="fires"}', values: '1x10 stale'}
      - {series: 'everstep_leader{job="nearly", instance="a"}', values: '1x10 stale'}
      - {series: 'everstep_leader{job="nearly", instance="b"}', values: '0x10 1x80'}
      - {series: 'everstep_leader{job="over"}', values: '1x10 stale'}
      - {series: 'everstep_phase{job="over", phase="completed"}', values: '0x9 1 stale'}
    promql_expr_test:
      - expr: &missing sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepTargetMissing"})
        eval_time: 20m
        exp_samples: &misses [{labels: '{alertname="EverstepTargetMissing", job="fires"}', value: 1}]
      - {expr: *missing, eval_time: 50m, exp_samples: *misses}

  - name: EverstepStepsLost
    interval: 1m
    input_series:
      # This job lost its leader together with the last copy of the state.
      - {series: 'everstep_steps_lost_total{job="fires", reason="no_copy", instance="a"}', values: '0x5 stale'}
      - {series: 'everstep_steps_lost_total{job="fires", reason="no_copy", instance="b"}', values: '_x7 7x10'}
      - {series: 'everstep_steps_lost_total{job="nearly", reason="no_copy"}', values: '0x20'}
      - {series: 'everstep_steps_lost_total{job="nearly", reason="rollback"}', values: '0x5 7x10'}
      - {series: 'everstep_steps_redone_total{job="nearly"}', values: '0x5 1x10'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepStepsLost"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepStepsLost", job="fires"}', value: 1}]

  - name: EverstepGoodputLow
    interval: 1m
    input_series:
      # Missing GPUs cost 12 of 60 seconds.
      - {series: 'everstep_state_seconds_total{job="fires", state="productive"}', values: '0+48x120'}
      - {series: 'everstep_state_seconds_total{job="fires", state="degraded"}', values: '0+12x120'}
      # This job had low goodput for half an hour, and has recovered.
      - {series: 'everstep_state_seconds_total{job="nearly", state="productive"}', values: '0+30x90 2700+60x30'}
      - {series: 'everstep_state_seconds_total{job="nearly", state="redo"}', values: '0+30x90 2700x30'}
      # This job started recently.
      - {series: 'everstep_state_seconds_total{job="new", state="productive"}', values: '_x100 0+60x20'}
      # This job trained for ten minutes, and has been stalled for as long.
      - {series: 'everstep_state_seconds_total{job="stalled", state="productive"}', values: '_x100 0+60x10 600x10'}
      - {series: 'everstep_trained_timestamp_seconds{job="stalled"}', values: '_x100 6000+60x10 6600x10'}
      # This job loses as much as the first, but commits only every ten minutes, and ends earlier.
      - {series: 'everstep_state_seconds_total{job="rare", state="productive"}', values: '0x9 480x9 960x9 1440x9 1920x9 2400x9 2880x9 3360x9 3840x9'}
      - {series: 'everstep_state_seconds_total{job="rare", state="degraded"}', values: '0x9 120x9 240x9 360x9 480x9 600x9 720x9 840x9 960x9'}
      # everstep only restarts this job, and does not see its steps.
      - {series: 'everstep_state_seconds_total{job="unseen", state="productive"}', values: '0x120'}
    promql_expr_test:
      - expr: sum(count_over_time(ALERTS{alertname="EverstepGoodputLow", job="rare"}[19m30s]))
        eval_time: 85m
        exp_samples: [{labels: '{}', value: 20}]
      - expr: round(100 * everstep:goodput:ratio_rate1h{job!~"nearly|rare"})
        eval_time: 2h
        exp_samples:
          - {labels: '{job="fires"}', value: 80}
          - {labels: '{job="new"}', value: 100}
          - {labels: '{job="stalled"}', value: 50}
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepGoodputLow"})
        eval_time: 2h
        exp_samples: [{labels: '{alertname="EverstepGoodputLow", job="fires"}', value: 1}]

  - name: EverstepRecoverySlow
    interval: 1m
    input_series:
      - {series: 'everstep_phase{job="fires", phase="quiescing"}', values: '0 1x5 0x20'}
      - {series: 'everstep_phase{job="fires", phase="rebuilding"}', values: '0x6 1x20'}
      - {series: 'everstep_phase{job="nearly", phase="rebuilding"}', values: '0 1x3 0 1x3 0 1x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepRecoverySlow"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepRecoverySlow", job="fires"}', value: 1}]

  - name: EverstepDegradedLong
    interval: 4m
    input_series:
      - {series: 'everstep_throughput_ratio{job="fires"}', values: '0.875x120'}
      - {series: 'everstep_throughput_ratio{job="nearly"}', values: '0.875x60 1 0.875x60'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepDegradedLong"})
        eval_time: 7h
        exp_samples: [{labels: '{alertname="EverstepDegradedLong", job="fires"}', value: 1}]

  - name: EverstepNoSpares
    interval: 1m
    input_series:
      - {series: 'everstep_slots{job="fires", state="spare"}', values: '2x5 0x30'}
      - {series: 'everstep_slots{job="nearly", state="spare"}', values: '2x5 1x30'}
      # This job never had spares.
      - {series: 'everstep_slots{job="without", state="spare"}', values: '0x35'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepNoSpares"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EverstepNoSpares", job="fires"}', value: 1}]

  - name: EverstepFlappingDevice
    interval: 10m
    input_series:
      - {series: 'everstep_device_failures_total{job="fires", device="node0/1", kind="xid"}', values: '0 1 1 2x20'}
      - {series: 'everstep_device_failures_total{job="fires", device="node0/1", kind="process_exit"}', values: '0x9 1x20'}
      - {series: 'everstep_device_failures_total{job="nearly", device="node0/1", kind="xid"}', values: '0 1 1 2x20'}
      - {series: 'everstep_device_failures_total{job="nearly", device="node0/2", kind="xid"}', values: '0 1 1 2x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepFlappingDevice"})
        eval_time: 3h
        exp_samples: [{labels: '{alertname="EverstepFlappingDevice", job="fires"}', value: 1}]

  - name: EverstepCheckpointOld
    interval: 1m
    input_series:
      - {series: 'everstep_checkpoint_age_seconds{job="fires", tier="shared"}', values: '0+60x180'}
      - {series: 'everstep_checkpoint_age_seconds{job="nearly", tier="shared"}', values: '0+60x119 0+60x60'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepCheckpointOld"})
        eval_time: 150m
        exp_samples: [{labels: '{alertname="EverstepCheckpointOld", job="fires"}', value: 1}]

  - name: EverstepStorageHangs
    interval: 1m
    input_series:
      - {series: 'everstep_storage_hanging_nodes{job="fires"}', values: '0x3 1 3 2'}
      - {series: 'everstep_storage_hanging_nodes{job="nearly"}', values: '0 2 2 2 2 0 2'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepStorageHangs"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="EverstepStorageHangs", job="fires"}', value: 1}]

  - name: EverstepSavesFail
    interval: 1m
    input_series:
      - {series: 'everstep_checkpoint_failures{job="fires", tier="shared"}', values: '0x5 1 2 3x5'}
      - {series: 'everstep_checkpoint_failures{job="nearly", tier="shared"}', values: '0x5 1 0x6'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepSavesFail"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepSavesFail", job="fires"}', value: 1}]

  - name: EverstepProtectionLowered
    interval: 1m
    input_series:
      - {series: 'everstep_protection_level{job="fires", level="reduced_tp"}', values: '4x5 stale'}
      - {series: 'everstep_protection_level{job="fires", level="restarts"}', values: '_x6 1x30'}
      - {series: 'everstep_protection_level{job="nearly", level="snapshots"}', values: '2x35'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepProtectionLowered"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EverstepProtectionLowered", job="fires"}', value: 1}]

  - name: EverstepFeatureLost
    interval: 1m
    input_series:
      - {series: 'everstep_features_lost{job="fires", feature="snapshots"}', values: '1x10'}
      - {series: 'everstep_features_lost{job="nearly", feature="snapshots"}', values: '1x3 stale'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepFeatureLost"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="EverstepFeatureLost", job="fires"}', value: 1}]

  - name: EverstepKeepsFailing
    interval: 1m
    input_series:
      - {series: 'everstep_retrying{job="fires"}', values: '0x5 1x15'}
      - {series: 'everstep_retrying{job="nearly"}', values: '0x5 1x8 0x8'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepKeepsFailing"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="EverstepKeepsFailing", job="fires"}', value: 1}]

  - name: EverstepSuspectGpusTrain
    interval: 1m
    input_series:
      - {series: 'everstep_suspect_gpus_in_use{job="fires", gpus="node0/0, node0/1"}', values: '2x10'}
      - {series: 'everstep_suspect_gpus_in_use{job="nearly", gpus="node0/0, node0/1"}', values: '2 stale'}
    promql_expr_test:
      - expr: sum by (alertname, job, gpus) (ALERTS{alertstate="firing", alertname="EverstepSuspectGpusTrain"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EverstepSuspectGpusTrain", job="fires", gpus="node0/0, node0/1"}', value: 1}]

  - name: EverstepOneSnapshotCopy
    interval: 1m
    input_series:
      - {series: 'everstep_snapshot_copies{job="fires"}', values: '2x5 1x30'}
      - {series: 'everstep_snapshot_copies{job="nearly"}', values: '2x26 1x8'}
      - {series: 'everstep_snapshot_copies{job="single"}', values: '1x35'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepOneSnapshotCopy"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EverstepOneSnapshotCopy", job="fires"}', value: 1}]

  - name: EverstepSnapshotOld
    interval: 1m
    input_series:
      - {series: 'everstep_snapshot_age_seconds{job="fires"}', values: '0+60x35'}
      - {series: 'everstep_phase{job="fires", phase="running"}', values: '1x35'}
      - {series: 'everstep_snapshot_age_seconds{job="nearly"}', values: '890x35'}
      - {series: 'everstep_phase{job="nearly", phase="running"}', values: '1x35'}
      - {series: 'everstep_snapshot_age_seconds{job="resumes"}', values: '9000+60x35'}
      - {series: 'everstep_phase{job="resumes", phase="running"}', values: '0x35'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepSnapshotOld"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EverstepSnapshotOld", job="fires"}', value: 1}]

  - name: EverstepSnapshotsCostly
    interval: 1m
    input_series:
      - {series: 'everstep_snapshot_overhead_ratio{job="fires"}', values: '0.08x35'}
      - {series: 'everstep_snapshot_overhead_ratio{job="nearly"}', values: '0.08x10 0.04x25'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepSnapshotsCostly"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EverstepSnapshotsCostly", job="fires"}', value: 1}]

  - name: EverstepSnapshotsRare
    interval: 1m
    input_series:
      - {series: 'everstep_snapshot_interval_steps{job="fires"}', values: '1x5 2.5x30'}
      - {series: 'everstep_snapshot_copies{job="fires"}', values: '2x35'}
      - {series: 'everstep_snapshot_interval_steps{job="nearly"}', values: '1x5 2.5x10 1.1x20'}
      - {series: 'everstep_snapshot_copies{job="nearly"}', values: '2x35'}
      - {series: 'everstep_snapshot_interval_steps{job="spaced"}', values: '5x35'}
      - {series: 'everstep_snapshot_copies{job="spaced"}', values: '2x35'}
      - {series: 'everstep_snapshot_overhead_limited{job="spaced"}', values: '1x35'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepSnapshotsRare"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EverstepSnapshotsRare", job="fires"}', value: 1}]

  - name: EverstepNotFinite
    interval: 1m
    input_series:
      - {series: 'everstep_updates_skipped_total{job="fires"}', values: '0x5 1x10'}
      - {series: 'everstep_updates_skipped_total{job="nearly"}', values: '1x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepNotFinite"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepNotFinite", job="fires"}', value: 1}]

  - name: EverstepLossSpike
    interval: 1m
    input_series:
      - {series: 'everstep_loss_spikes_total{job="fires"}', values: '0x5 1x10'}
      - {series: 'everstep_loss_spikes_total{job="nearly"}', values: '1x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepLossSpike"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepLossSpike", job="fires"}', value: 1}]

  - name: EverstepGpuComputesWrongly
    interval: 1m
    input_series:
      - {series: 'everstep_proofs_total{job="fires"}', values: '0x5 1x10'}
      - {series: 'everstep_proofs_total{job="nearly"}', values: '1x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepGpuComputesWrongly"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepGpuComputesWrongly", job="fires"}', value: 1}]

  - name: EverstepBatchesSkipped
    interval: 1m
    input_series:
      - {series: 'everstep_batches_skipped_total{job="fires"}', values: '0x5 1x10'}
      - {series: 'everstep_batches_skipped_total{job="nearly"}', values: '1x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepBatchesSkipped"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepBatchesSkipped", job="fires"}', value: 1}]

  - name: EverstepLossStaysHigh
    interval: 1m
    input_series:
      - {series: 'everstep_loss_spike_steps{job="fires"}', values: '0+6x20'}
      - {series: 'everstep_loss_spike_steps{job="nearly"}', values: '0+5x10 0x10'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepLossStaysHigh"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EverstepLossStaysHigh", job="fires"}', value: 1}]

  - name: EverstepStoreSlow
    interval: 1m
    input_series:
      - {series: 'everstep_store_round_trip_seconds{job="fires"}', values: '1.5x20'}
      - {series: 'everstep_store_round_trip_seconds{job="nearly"}', values: '1.5x3 0.1 1.5x4 0.1x20'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepStoreSlow"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="EverstepStoreSlow", job="fires"}', value: 1}]

  - name: EverstepFilesNotWritten
    interval: 1m
    input_series:
      - {series: 'everstep_journal_write_errors_total{job="fires"}', values: '0x5 1 2 3x10'}
      - {series: 'everstep_journal_write_errors_total{job="nearly"}', values: '0 1x40'}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname="EverstepFilesNotWritten"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="EverstepFilesNotWritten", job="fires"}', value: 1}]

  - name: EverstepSlowDevice
    interval: 1m
    input_series:
      - {series: 'everstep_straggler_slowness_ratio{job="fires", device="node1/2"}', values: '1.3x20'}
      - {series: 'everstep_straggler_slowness_ratio{job="nearly", device="node1/2"}', values: '1.3x3 stale'}
    promql_expr_test:
      - expr: sum by (job, device) (ALERTS{alertstate="firing", alertname="EverstepSlowDevice"})
        eval_time: 12m
        exp_samples: [{labels: '{job="fires", device="node1/2"}', value: 1}]

  - name: EverstepHang
    interval: 1m
    input_series:
      - {series: 'everstep_attention{job="fires"}', values: '1x20'}
      - {series: 'everstep_incident_timestamp_seconds{job="fires", kind="hang", gpu="node1/2", line="hung"}', values: '500x20'}
      - {series: 'everstep_incident_timestamp_seconds{job="fires", kind="xid", line="node0/1"}', values: '500x20'}
      - {series: 'everstep_incident_timestamp_seconds{job="nearly", kind="hang", gpu="node1/2", line="hung"}', values: '100x20'}
    promql_expr_test:
      - expr: sum by (job, gpu) (ALERTS{alertstate="firing", alertname="EverstepHang"})
        eval_time: 12m
        exp_samples: [{labels: '{job="fires", gpu="node1/2"}', value: 1}]

  - name: EverstepFailure
    interval: 1m
    input_series:
      - {series: 'everstep_incident_timestamp_seconds{job="fires", gpu="node1/2"}', values: '500x20'}
      - {series: 'everstep_incident_timestamp_seconds{job="fires", gpu="node0/1"}', values: '480x20'}
      - {series: 'everstep_incident_timestamp_seconds{job="nearly", gpu="node1/2"}', values: '100x20'}
    promql_expr_test:
      - expr: sum by (job, gpu) (ALERTS{alertstate="firing", alertname="EverstepFailure"})
        eval_time: 12m
        exp_samples:
          - {labels: '{job="fires", gpu="node0/1"}', value: 1}
          - {labels: '{job="fires", gpu="node1/2"}', value: 1}
