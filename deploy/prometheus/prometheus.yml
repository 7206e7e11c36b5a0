# An example Prometheus configuration for use outside Kubernetes. A job's controllers and agents must
# have the same `job` label, because alerts and dashboards identify jobs by that label.
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [rules.yml]
alerting:
  alertmanagers: [{static_configs: [{targets: ["127.0.0.1:9093"]}]}]
scrape_configs:
  - job_name: llama-7b
    static_configs:
      - targets: ["controller0:9400", "controller1:9400"] # metrics.port
        # With this label, EverstepNotStarting notices a job that never serves any metrics.
        labels: {everstep: controller}
  - job_name: llama-7b-agents
    static_configs: [{targets: ["node0:9401", "node1:9401"]}] # metrics.agent_port
    relabel_configs: [{target_label: job, replacement: llama-7b}]
    # With thousands of nodes, keep only the series that alerts need: 110 per agent instead of 170.
    # metric_relabel_configs:
    #   - source_labels: [__name__]
    #     regex: everstep_(agent_state|device_failures_total|store_round_trip_seconds)
    #     action: keep
