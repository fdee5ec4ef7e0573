# Adds node4 and node5 to docker-compose.yml. See "Grow to five nodes" in docs/deployment.md.
#
# Paths are relative to docker-compose.yml.

# The same settings as in docker-compose.yml. YAML anchors do not cross files.
x-node: &node
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}
  image: ${NIGHTJAR_IMAGE:-nightjar:latest}
  pull_policy: ${NIGHTJAR_PULL_POLICY:-never}
  depends_on:
    secrets: {condition: service_completed_successfully}
  networks: [front, outside, watch]
  tmpfs: [/etc/nightjar/secrets]
  stop_grace_period: 90s

x-node-environment: &node-environment
  FRONT_SUBNET: ${FRONT_SUBNET:-172.16.83.0/24}
  FORMER_FRONT_SUBNET: ${FRONT_SUBNET:-172.31.83.0/24}
  SHARED_SECRETS: ${SHARED_SECRETS:-/run/secrets}
  NODE_SECRETS: ${NODE_SECRETS:-/run/secrets}
  # The first three nodes keep their list, so they do not restart.
  NIGHTJAR_CLUSTER__NODES: node1:7883,node2:7883,node3:7883,node4:7883,node5:7883

services:
  secrets:
    volumes:
      - node4-secrets:/secrets/node4
      - node5-secrets:/secrets/node5

  node4:
    <<: *node
    environment:
      <<: *node-environment
      NODE: node4
    volumes:
      - node4-data:/var/lib/nightjar
      - node4-secrets:/run/secrets:ro
      - ./deploy/compose:/etc/nightjar:ro,z
    ports:
      - "127.0.0.1:${NODE4_PORT:-18834}:1883"
      - "127.0.0.1:${NODE4_ADMIN_PORT:-9884}:9883"

  node5:
    <<: *node
    environment:
      <<: *node-environment
      NODE: node5
    volumes:
      - node5-data:/var/lib/nightjar
      - node5-secrets:/run/secrets:ro
      - ./deploy/compose:/etc/nightjar:ro,z
    ports:
      - "127.0.0.1:${NODE5_PORT:-18835}:1883"
      - "127.0.0.1:${NODE5_ADMIN_PORT:-9885}:9883"

  haproxy:
    environment:
      FIVE_NODES: "true"

  prometheus:
    volumes:
      - ./deploy/compose/five-nodes.targets.yml:/etc/prometheus/five-nodes.targets.yml:ro,z

volumes:
  node4-data: {}
  node5-data: {}
  node4-secrets: {}
  node5-secrets: {}
