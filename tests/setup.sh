#!/usr/bin/env bash
# Installs what the tests need besides Rust: other MQTT brokers and clients, databases and a browser. With --core, it
# installs only what `make test` needs. It names the packages first, and uses sudo unless it runs as root. On systems
# without apt, it lists the missing packages, and the tests that need them are skipped. It does not install the
# toolchains of the extended tests (GCC, Node.js and Python), but fails if one is too old.
set -euo pipefail
cd "$(dirname "$0")/.."

have() { command -v "$1" >/dev/null; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

[ "${1:-}" = --core ] || tests/require.sh cc node python

missing=()
need() { missing+=("$1"); }
have cc || need gcc
[ -e /usr/include/stdio.h ] || need libc6-dev
have curl || need curl
have openssl || need openssl
have ip || need iproute2
have mosquitto || [ -x /usr/sbin/mosquitto ] || need mosquitto
have mosquitto_pub || need mosquitto-clients
[ -e "/usr/lib/$(uname -m)-linux-gnu/faketime" ] || need libfaketime
if [ "${1:-}" != --core ]; then
    have pkill || need procps
    have sqlite3 || need sqlite3
    have zstd || need zstd
    have rclone || need rclone
    have strace || need strace
    have valgrind || need valgrind
    have nft || [ -x /usr/sbin/nft ] || need nftables
    have keepalived || [ -x /usr/sbin/keepalived ] || need keepalived
    have haproxy || [ -x /usr/sbin/haproxy ] || need haproxy
    have nginx || [ -x /usr/sbin/nginx ] || need nginx
    [ -e /usr/include/MQTTClient.h ] || need libpaho-mqtt-dev
    docker compose version >/dev/null 2>&1 || have docker-compose || need docker-compose
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || have initdb || need postgresql
    have mariadbd || [ -x /usr/sbin/mariadbd ] || need mariadb-server-core
    have mariadb || need mariadb-client-core
    have slapd || [ -x /usr/sbin/slapd ] || need slapd
    have ldapmodify || need ldap-utils
    have pgbouncer || [ -x /usr/sbin/pgbouncer ] || need pgbouncer
    have prometheus-alertmanager || need prometheus-alertmanager
    have influxd || need influxdb
    have victoria-metrics || need victoria-metrics
    have shellcheck || need shellcheck
    have chromium || need chromium
    # Debian does not package these. If they cannot be installed, the tests that need them report it.
    for tool in helm actionlint; do
        tests/install-tool.sh "$tool" || true
    done
fi

if [ ${#missing[@]} -gt 0 ]; then
    if ! have apt-get; then
        echo "missing, so the tests that need them are skipped: ${missing[*]}"
        exit 0
    fi
    echo "installing for the tests: ${missing[*]}"
    # Debian starts services as they are installed; the tests start what they need, on ports of their own.
    policy=/usr/sbin/policy-rc.d
    if [ ! -e "$policy" ]; then
        printf '#!/bin/sh\nexit 101\n' | as_root tee "$policy" >/dev/null
        as_root chmod 755 "$policy"
        trap 'as_root rm -f "$policy"' EXIT
    fi
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi

[ "${1:-}" != --core ] || exit 0

tests/install-tool.sh paho

for folder in tests/interop tests/page; do
    if [ "$folder/package-lock.json" -nt "$folder/node_modules/.package-lock.json" ]; then
        npm ci --prefix "$folder" --no-audit --no-fund --loglevel=error >/dev/null
    fi
done
