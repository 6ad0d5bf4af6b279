global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

# `x-dray.read_metrics` makes dray answer on 127.0.0.1:7408 in this container.
scrape_configs:
  - job_name: dray-cluster
    static_configs:
      - {targets: ["127.0.0.1:7408"], labels: {instance: cluster}}

  - job_name: dray-nodes
    http_sd_configs:
      - {url: "http://127.0.0.1:7408/discovery/nodes", refresh_interval: 15s}

  - job_name: services
    http_sd_configs:
      - {url: "http://127.0.0.1:7408/discovery/services", refresh_interval: 15s}
    metric_relabel_configs:
      # A service must not be able to raise or hide the cluster's alerts.
      - {source_labels: [__name__], regex: "(dray|container|machine)_.*", action: drop}
