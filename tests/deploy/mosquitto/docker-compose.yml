# Each service uses mosquitto's image in a way that is common in Compose projects. BROKER_IMAGE selects the broker.
x-broker: &broker
  image: ${BROKER_IMAGE}
  volumes: ["./config:/mosquitto/config:ro"]
  healthcheck:
    test: ["CMD", "mosquitto_sub", "-t", "$$SYS/#", "-C", "1", "-W", "15"]
    interval: 2s
    retries: 30

x-login-check: &login-check
  test: ["CMD", "mosquitto_pub", "-u", "panel", "-P", "secret", "-t", "health", "-n", "-q", "1"]
  interval: 2s
  retries: 30

services:
  default-command:
    <<: *broker
    volumes: ["./config:/mosquitto/config:ro", "data:/mosquitto/data"]

  passwords-at-start:
    <<: *broker
    command:
      - sh
      - -ec
      - |
        mosquitto_passwd -b -c /mosquitto/data/passwords panel secret
        chown mosquitto /mosquitto/data/passwords
        exec mosquitto -c /mosquitto/config/passwords.conf
    healthcheck: *login-check

  read-only:
    <<: *broker
    command: mosquitto -v -c /mosquitto-no-auth.conf
    read_only: true
    healthcheck:
      test: ["CMD", "nc", "-z", "127.0.0.1", "1883"]
      interval: 2s
      retries: 30

  other-user:
    <<: *broker
    user: "1000:1000"
    command: mosquitto -c /mosquitto/config/log-file.conf
    volumes: ["./config:/mosquitto/config:ro", "./data:/mosquitto/data", "./log:/mosquitto/log"]

  # The shell does not pass on Docker's signal, so the broker is killed.
  without-exec:
    <<: *broker
    command: sh -c "mosquitto -c /mosquitto/config/autosave.conf; true"
    stop_grace_period: 1s
    volumes: ["./config:/mosquitto/config:ro", "autosaved:/mosquitto/data"]

  no-listener:
    <<: *broker
    command: mosquitto -c /mosquitto/config/no-listener.conf

  derived:
    build:
      context: derived
      args:
        BROKER_IMAGE: ${BROKER_IMAGE}
    healthcheck: *login-check

volumes:
  data:
  autosaved:
