# A three-node Nightjar cluster behind HAProxy, with a bidirectional bridge to mosquitto. See docs/deployment.md.
#
#   sh deploy/compose/secrets.sh
#   docker compose up -d
#
# To add Prometheus and Grafana, put `--profile watch` before `up`.

x-hardened: &hardened
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

# Settings shared by all nodes. The image defines the health check.
x-node: &node
  <<: *hardened
  image: ${NIGHTJAR_IMAGE:-nightjar:latest}
  build:
    context: .
    dockerfile: deploy/docker/Dockerfile
  networks: [front, outside, watch]
  # Hides the secrets of other services, which are inside the mounted configuration directory.
  tmpfs: [/etc/nightjar/secrets]
  # Time to disconnect clients and write a final checkpoint. Acknowledged messages also survive a kill.
  stop_grace_period: 90s

x-node-environment: &node-environment
  FRONT_SUBNET: ${FRONT_SUBNET:-172.31.83.0/24}
  # secrets.sh fills the mounted directories and points these variables to them in .env. Without the variables, nodes read
  # the single-file mounts listed under `secrets`, which do not show a replaced file until the container restarts.
  SHARED_SECRETS: ${SHARED_SECRETS:-/run/secrets}
  NODE_SECRETS: ${NODE_SECRETS:-/run/secrets}

services:
  node1:
    <<: *node
    environment:
      <<: *node-environment
      NODE: node1
    volumes:
      - node1-data:/var/lib/nightjar
      - ./deploy/compose:/etc/nightjar:ro
      - ./deploy/compose/secrets/mount-shared:/run/secrets/shared:ro
      - ./deploy/compose/secrets/mount-node1:/run/secrets/node:ro
    secrets: [nightjar_passwords, nightjar_admin_token, mosquitto_bridge_password, cluster_ca, node1_certificate, node1_key]
    # Direct access to this node's MQTT listener, admin API and dashboard, from this host only.
    ports:
      - "127.0.0.1:${NODE1_PORT:-18831}:1883"
      - "127.0.0.1:${NODE1_ADMIN_PORT:-9881}:9883"

  node2:
    <<: *node
    environment:
      <<: *node-environment
      NODE: node2
    volumes:
      - node2-data:/var/lib/nightjar
      - ./deploy/compose:/etc/nightjar:ro
      - ./deploy/compose/secrets/mount-shared:/run/secrets/shared:ro
      - ./deploy/compose/secrets/mount-node2:/run/secrets/node:ro
    secrets: [nightjar_passwords, nightjar_admin_token, mosquitto_bridge_password, cluster_ca, node2_certificate, node2_key]
    ports:
      - "127.0.0.1:${NODE2_PORT:-18832}:1883"
      - "127.0.0.1:${NODE2_ADMIN_PORT:-9882}:9883"

  node3:
    <<: *node
    environment:
      <<: *node-environment
      NODE: node3
    volumes:
      - node3-data:/var/lib/nightjar
      - ./deploy/compose:/etc/nightjar:ro
      - ./deploy/compose/secrets/mount-shared:/run/secrets/shared:ro
      - ./deploy/compose/secrets/mount-node3:/run/secrets/node:ro
    secrets: [nightjar_passwords, nightjar_admin_token, mosquitto_bridge_password, cluster_ca, node3_certificate, node3_key]
    ports:
      - "127.0.0.1:${NODE3_PORT:-18833}:1883"
      - "127.0.0.1:${NODE3_ADMIN_PORT:-9883}:9883"

  haproxy:
    <<: *hardened
    image: ${HAPROXY_IMAGE:-haproxy:3.0}
    user: "99:99"
    command: ["haproxy", "-W", "-db", "-f", "/etc/nightjar/haproxy.cfg"]
    depends_on: [node1, node2, node3]
    volumes:
      - ./deploy/compose/haproxy.cfg:/etc/nightjar/haproxy.cfg:ro
    networks: [front, balancer]
    ports:
      - "${MQTT_PORT:-1883}:1883"
    # The image's default stop signal would wait for all clients to disconnect.
    stop_signal: SIGTERM
    # HAProxy is healthy while at least one node is ready.
    healthcheck:
      test:
        - CMD
        - bash
        - -c
        - 'exec 3<>/dev/tcp/127.0.0.1/8404; printf "GET /readyz HTTP/1.0\r\n\r\n" >&3; read -r line <&3; [[ $$line == *" 200 "* ]]'
      interval: 5s
      timeout: 3s
      retries: 3

  mosquitto:
    <<: *hardened
    image: ${MOSQUITTO_IMAGE:-eclipse-mosquitto:2.0}
    user: "1883:1883"
    command: ["mosquitto", "-c", "/mosquitto/config/mosquitto.conf"]
    volumes:
      - mosquitto-data:/mosquitto/data
      - ./deploy/compose/mosquitto.conf:/mosquitto/config/mosquitto.conf:ro
    secrets: [mosquitto_passwords, mosquitto_bridge_password]
    networks: [outside]
    ports:
      - "127.0.0.1:${MOSQUITTO_PORT:-1884}:1883"
    healthcheck:
      test:
        - CMD-SHELL
        - mosquitto_pub -u nightjar -P "$$(cat /run/secrets/mosquitto_bridge_password)" -i health -q 1 -t health -m ok
      interval: 10s
      timeout: 5s
      retries: 3

  prometheus:
    <<: *hardened
    profiles: [watch]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v2.53.0}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    volumes:
      - prometheus-data:/prometheus
      - ./deploy/prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/nightjar.rules.yml:/etc/prometheus/nightjar.rules.yml:ro
    networks: [watch, balancer]
    ports:
      - "127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9090/-/healthy"]
      interval: 10s
      timeout: 5s
      retries: 3

  grafana:
    <<: *hardened
    profiles: [watch]
    image: ${GRAFANA_IMAGE:-grafana/grafana:11.2.0}
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana_password
      GF_LOG_MODE: console
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    tmpfs: [/tmp]
    depends_on: [prometheus]
    volumes:
      - grafana-data:/var/lib/grafana
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/nightjar.json:/etc/grafana/dashboards/nightjar.json:ro
    secrets: [grafana_password]
    networks: [watch]
    ports:
      - "127.0.0.1:${GRAFANA_PORT:-3000}:3000"
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:3000/api/health"]
      interval: 10s
      timeout: 5s
      retries: 6

networks:
  # For HAProxy and the nodes only: the nodes trust PROXY protocol headers from this network.
  front:
    ipam:
      config:
        - subnet: ${FRONT_SUBNET:-172.31.83.0/24}
  outside: {}
  watch: {}
  # Prometheus scrapes HAProxy here. If HAProxy joined `watch`, it might connect to the nodes from an untrusted address.
  balancer: {}

volumes:
  node1-data: {}
  node2-data: {}
  node3-data: {}
  mosquitto-data: {}
  prometheus-data: {}
  grafana-data: {}

secrets:
  nightjar_passwords:
    file: ./deploy/compose/secrets/nightjar_passwords
  nightjar_admin_token:
    file: ./deploy/compose/secrets/nightjar_admin_token
  cluster_ca:
    file: ./deploy/compose/secrets/cluster_ca
  node1_certificate:
    file: ./deploy/compose/secrets/node1_certificate
  node1_key:
    file: ./deploy/compose/secrets/node1_key
  node2_certificate:
    file: ./deploy/compose/secrets/node2_certificate
  node2_key:
    file: ./deploy/compose/secrets/node2_key
  node3_certificate:
    file: ./deploy/compose/secrets/node3_certificate
  node3_key:
    file: ./deploy/compose/secrets/node3_key
  mosquitto_passwords:
    file: ./deploy/compose/secrets/mosquitto_passwords
  mosquitto_bridge_password:
    file: ./deploy/compose/secrets/mosquitto_bridge_password
  grafana_password:
    file: ./deploy/compose/secrets/grafana_password
