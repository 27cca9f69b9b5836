# Example scrape configuration. Enable metrics in /etc/swarm/swarmd.toml on each node:
#     metrics-listen = "0.0.0.0:9323"
# The endpoint has no authentication, so allow only Prometheus to reach the port.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: swarm
    static_configs:
      - targets: ["10.0.0.1:9323", "10.0.0.2:9323", "10.0.0.3:9323"]
