apiVersion: 1
datasources:
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    editable: false
    jsonData:
      # Must match scrape_interval in prometheus.yml. Grafana computes rates over at least four intervals.
      timeInterval: 15s
