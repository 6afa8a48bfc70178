# A Prometheus configuration for one sealog cluster: prometheus --config.file=deploy/prometheus/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: sealog
    # For a secured cluster. The user needs Describe on the cluster and on all topics.
    # scheme: https
    # tls_config: {ca_file: ca.crt}
    # basic_auth: {username: prometheus, password_file: prometheus.password}
    static_configs:
      # The admin listener of every node.
      - targets: ["127.0.0.1:9644"]
