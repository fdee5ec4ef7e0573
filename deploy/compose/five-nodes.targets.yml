# The Prometheus targets that five-nodes.yml adds.
- targets: ["node4:9883", "node5:9883"]
