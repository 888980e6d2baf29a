# Scrapes the nodes of one app: prometheus --config.file=prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: shop # One job per app: the alerts and dashboards group by it.
    static_configs:
      - targets: ["127.0.0.1:8400"] # Every node, not the load balancer. `coterie status` lists them.
    # Beyond loopback, a gateway needs credentials:
    # authorization: {credentials_file: /etc/prometheus/shop-token}
