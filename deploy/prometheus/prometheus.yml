# A Prometheus configuration for one sealog cluster: prometheus --config.file=deploy/prometheus/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: sealog
    static_configs:
      # The admin listener of every node.
      - targets: ["127.0.0.1:9644"]
