# An example Prometheus configuration for use outside Kubernetes. Give each run a `job_name` of its
# own, because alerts and dashboards identify jobs by it.
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [rules.yml]
alerting:
  alertmanagers: [{static_configs: [{targets: ["127.0.0.1:9093"]}]}]
scrape_configs:
  - job_name: llama-7b
    file_sd_configs:
      - files: [/shared/runs/llama-7b/prometheus/*.json] # in the run directory
        # Prometheus is not told of changes on a network file system.
        refresh_interval: 15s
    # With thousands of nodes, drop the agents' series that no alert needs: 60 of 170 each.
    # metric_relabel_configs:
    #   - source_labels: [__name__]
    #     regex: everstep_(device_state|workers|lease_remaining_seconds|refused_messages_total)|process_.*
    #     action: drop
