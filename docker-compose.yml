# A three-node Nightjar cluster behind HAProxy, with a bidirectional bridge to mosquitto. See docs/deployment.md.
#
#   docker compose up -d
#   docker compose run --rm credentials
#
# To add Prometheus and Grafana, put `--profile watch` before `up`. Put your own changes in .env and
# docker-compose.override.yml. The `z` option of the bind mounts labels the files for SELinux.

x-hardened: &hardened
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

# Only the `secrets` service builds this image, because concurrent builds of one tag conflict.
x-image: &image
  image: ${NIGHTJAR_IMAGE:-nightjar:latest}
  pull_policy: ${NIGHTJAR_PULL_POLICY:-never}

x-after-secrets: &after-secrets
  secrets: {condition: service_completed_successfully}

# A script that runs once in the Nightjar image, without a network.
x-script: &script
  <<: *image
  restart: "no"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  user: "0:0"
  network_mode: none
  working_dir: /tmp
  # The second path would otherwise become an anonymous volume.
  tmpfs: [/tmp, /var/lib/nightjar]
  healthcheck: {disable: true}

# Settings shared by all nodes. The image defines the health check.
x-node: &node
  <<: [*hardened, *image]
  depends_on: *after-secrets
  networks: [front, outside, watch]
  # Hides deploy/compose/secrets, which may contain the secrets of other services.
  tmpfs: [/etc/nightjar/secrets]
  # Time to disconnect clients and write a final checkpoint. Acknowledged messages also survive a kill.
  stop_grace_period: 90s

x-subnets: &subnets
  FRONT_SUBNET: ${FRONT_SUBNET:-172.16.83.0/24}
  # Older versions of Compose keep an existing network when its definition changes, so it may have the former default.
  FORMER_FRONT_SUBNET: ${FRONT_SUBNET:-172.31.83.0/24}

x-node-environment: &node-environment
  <<: *subnets
  # An existing .env may set these to /run/secrets/shared and /run/secrets/node, which lead to the same files.
  SHARED_SECRETS: ${SHARED_SECRETS:-/run/secrets}
  NODE_SECRETS: ${NODE_SECRETS:-/run/secrets}

services:
  # Generates the missing secrets, and gives each service a volume with only the secrets that it needs.
  secrets:
    <<: *script
    build:
      context: .
      dockerfile: deploy/docker/Dockerfile
      args:
        NIGHTJAR_PROFILE: ${NIGHTJAR_PROFILE:-release}
        CARGO_BUILD_JOBS: ${NIGHTJAR_BUILD_JOBS:-default}
    entrypoint: [sh, /etc/nightjar/setup.sh]
    # To read the private deploy/compose/secrets, and to hand each file to the user of its service.
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    environment:
      <<: *subnets
      MQTTS_PORT: ${MQTTS_PORT:-}
    volumes:
      - ./deploy/compose:/etc/nightjar:rw,z
      - secrets:/secrets/store
      - node1-secrets:/secrets/node1
      - node2-secrets:/secrets/node2
      - node3-secrets:/secrets/node3
      - mosquitto-secrets:/secrets/mosquitto
      - grafana-secrets:/secrets/grafana

  # Prints the credentials. Its profile keeps `up` from starting it, and its output is not logged.
  credentials:
    <<: *script
    profiles: [credentials]
    entrypoint: [sh, /etc/nightjar/credentials.sh]
    logging: {driver: none}
    volumes:
      - ./deploy/compose/credentials.sh:/etc/nightjar/credentials.sh:ro,z
      - secrets:/secrets/store:ro

  node1:
    <<: *node
    environment:
      <<: *node-environment
      NODE: node1
    volumes:
      - node1-data:/var/lib/nightjar
      - node1-secrets:/run/secrets:ro
      - ./deploy/compose:/etc/nightjar:ro,z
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
      - node2-secrets:/run/secrets:ro
      - ./deploy/compose:/etc/nightjar:ro,z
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
      - node3-secrets:/run/secrets:ro
      - ./deploy/compose:/etc/nightjar:ro,z
    ports:
      - "127.0.0.1:${NODE3_PORT:-18833}:1883"
      - "127.0.0.1:${NODE3_ADMIN_PORT:-9883}:9883"

  # HAProxy has no depends_on. Compose stops a changed container before `secrets` runs, and would not start it again if
  # that service failed.
  haproxy:
    <<: *hardened
    image: ${HAPROXY_IMAGE:-haproxy:3.0}
    user: "99:99"
    command: ["haproxy", "-W", "-db", "-f", "/etc/nightjar/haproxy.cfg"]
    environment:
      MQTTS_PORT: ${MQTTS_PORT:-}
      DASHBOARD_PORT: ${DASHBOARD_PORT:-9880}
    volumes:
      - ./deploy/compose/haproxy.cfg:/etc/nightjar/haproxy.cfg:ro,z
    networks: [front, balancer]
    ports:
      - "${MQTT_PORT:-1883}:1883"
      # Compose cannot omit a port. Without TLS, this is an arbitrary loopback port that leads to no listener.
      - "${MQTTS_PORT:-127.0.0.1:}:8883"
      # The dashboard and admin API of any working node, from this host only.
      - "127.0.0.1:${DASHBOARD_PORT:-9880}:9880"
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
    command: ["sh", "/mosquitto/config/mosquitto.sh", "mosquitto", "-c", "/mosquitto/config/mosquitto.conf"]
    depends_on: *after-secrets
    volumes:
      - mosquitto-data:/mosquitto/data
      - mosquitto-secrets:/run/secrets:ro
      - ./deploy/compose/mosquitto.conf:/mosquitto/config/mosquitto.conf:ro,z
      - ./deploy/compose/mosquitto.sh:/mosquitto/config/mosquitto.sh:ro,z
    networks: [outside]
    # Time to save the queues. A kill loses the messages since the last save.
    stop_grace_period: 90s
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
      - ./deploy/prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ./deploy/prometheus/nightjar.rules.yml:/etc/prometheus/nightjar.rules.yml:ro,z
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
    depends_on:
      <<: *after-secrets
      prometheus: {condition: service_started}
    volumes:
      - grafana-data:/var/lib/grafana
      - grafana-secrets:/run/secrets:ro
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro,z
      - ./deploy/grafana/nightjar.json:/etc/grafana/dashboards/nightjar.json:ro,z
    networks: [watch]
    ports:
      - "127.0.0.1:${GRAFANA_PORT:-3000}:3000"
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:3000/api/health"]
      interval: 10s
      timeout: 5s
      retries: 6

networks:
  # For HAProxy and the nodes only: the nodes trust PROXY protocol and X-Forwarded-For headers from this network.
  front:
    ipam:
      config:
        # Outside Docker's address pools and the default VPC of AWS.
        - subnet: ${FRONT_SUBNET:-172.16.83.0/24}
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
  secrets: {}
  node1-secrets: {}
  node2-secrets: {}
  node3-secrets: {}
  mosquitto-secrets: {}
  grafana-secrets: {}
