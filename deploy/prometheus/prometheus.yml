# Prometheus configuration for docker-compose.yml. Alerts appear at http://127.0.0.1:9090/alerts and in Grafana. Add an
# Alertmanager to send notifications.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - nightjar.rules.yml

scrape_configs:
  # With static targets, a failed node is reported as down instead of disappearing from the target list.
  - job_name: nightjar
    static_configs:
      - targets: ["node1:9883", "node2:9883", "node3:9883"]
    # deploy/compose/five-nodes.yml mounts a file with more nodes.
    file_sd_configs:
      - files: ["*.targets.yml"]
  - job_name: haproxy
    static_configs:
      - targets: ["haproxy:8404"]
