#!/usr/bin/env bash
# Installs client libraries and applications, and lets each send itself a message of QoS 1 through the broker.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=${CARGO_TARGET_DIR:-$PWD/target}
tests/require.sh g++ node python
# Packages that were installed for one version of Python may not work with another.
folder=$target/clients/$(python3 -c 'import sys; print(sys.implementation.cache_tag)')
mkdir -p "$folder"

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
missing=()
command -v mosquitto_pub >/dev/null || missing+=(mosquitto-clients)
[ -e /usr/lib/collectd/mqtt.so ] || missing+=(collectd-core libmosquitto1)
command -v paho_c_sub >/dev/null || missing+=(paho.mqtt.c-examples)
command -v prometheus-mqtt-exporter >/dev/null || missing+=(prometheus-mqtt-exporter)
[ -e /usr/include/mqtt/client.h ] || missing+=(libpaho-mqttpp-dev)
[ -e /usr/include/mosquittopp.h ] || missing+=(libmosquittopp-dev)
if [ ${#missing[@]} -gt 0 ]; then
    echo "installing for the tests: ${missing[*]}"
    as_root apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi

# shellcheck disable=SC2086 # CARGOFLAGS is a list of flags.
"${CARGO:-cargo}" build ${CARGOFLAGS:-}
work=$(mktemp -d)
port=$((20000 + RANDOM % 10000))
"$target/debug/nightjar" --data "$work/data" --listen "127.0.0.1:$port" --set admin.address=off \
    --set 'streams.log.topics=["recorded/#"]' 2>"$work/log" &
broker=$!
trap 'kill "$broker" 2>/dev/null || true; wait "$broker" 2>/dev/null || true; rm -rf "$work"' EXIT
"$target/debug/nightjar" health --data "$work/data" --wait 2>/dev/null || sleep 2

failed=0
# Runs a client and prints its row.
try() {
    name=$1
    shift
    if timeout 60 "$@" >"$work/output" 2>&1; then
        echo "| $name | yes |"
    else
        failed=1
        echo "| $name | NO: $(tail -n 1 "$work/output") |"
    fi
}

echo "| client | connects, subscribes, publishes and receives |"
echo "| --- | --- |"
for package in paho-mqtt==1.6.1 paho-mqtt==2.2.0 aiomqtt==2.5.1 asyncio-mqtt==0.16.2 gmqtt==0.10.0 amqtt==0.12.2 mqttools==0.50.0 awscrt==0.38.3; do
    [ -d "$folder/$package" ] || {
        [ -x "$folder/venv/bin/pip" ] || python3 -m venv "$folder/venv"
        # The older one needs an older paho than it says.
        with=()
        [ "$package" != asyncio-mqtt==0.16.2 ] || with=(paho-mqtt==1.6.1)
        "$folder/venv/bin/pip" install --quiet --disable-pip-version-check --target "$folder/$package" "$package" "${with[@]}"
    }
    PYTHONPATH="$folder/$package" try "${package/==/ } (Python)" "$folder/venv/bin/python" tests/interop/clients.py "${package%==*}" "$port"
done
for package in mqtt@2 mqtt@3 mqtt@4 mqtt@5.18.1 async-mqtt@2 u8-mqtt@0.6; do
    [ -d "$folder/$package/node_modules" ] || npm install --loglevel=error --no-audit --no-fund --prefix "$folder/$package" "$package" >/dev/null
    NODE_PATH="$folder/$package/node_modules" try "$package (Node.js)" node tests/interop/clients.cjs "${package%@*}" "$port"
done
node_red=node-red@5.0.12
[ -d "$folder/$node_red/node_modules" ] || npm install --loglevel=error --no-audit --no-fund --prefix "$folder/$node_red" "$node_red" >/dev/null
mkdir "$work/node-red"
mosquitto_pub -p "$port" -q 1 -t recorded/room -m hello
sed "s/PORT/$port/" tests/interop/node-red.json >"$work/node-red/flows.json"
timeout 40 node "$folder/$node_red/node_modules/node-red/red.js" --userDir "$work/node-red" --port 0 "$work/node-red/flows.json" >/dev/null 2>&1 &
try "Node-RED 5" mosquitto_sub -p "$port" -t clients/node-red/back -C 1 -W 35
try "Node-RED 5, history" mosquitto_sub -p "$port" -t clients/node-red/history -C 1 -W 10
for version in 31 311 5; do
    mosquitto_pub -p "$port" -V "$version" -q 1 -r -t "clients/mosquitto_$version" -m hello
    try "mosquitto_sub, MQTT $version" mosquitto_sub -p "$port" -V "$version" -q 1 -t "clients/mosquitto_$version" -C 1 -W 10
done
for library in c cs; do
    mosquitto_pub -p "$port" -q 1 -r -t "clients/paho_$library" -m hello
    try "paho_${library}_sub (C)" sh -c "timeout 10 stdbuf -oL paho_${library}_sub clients/paho_$library -h 127.0.0.1 -p $port -q 1 | grep -m 1 hello"
done
g++ -std=c++23 -DPAHO -o "$work/paho" tests/interop/clients.cpp -lpaho-mqttpp3 -lpaho-mqtt3as
try "paho (C++)" "$work/paho" "$port"
g++ -std=c++23 -o "$work/mosquittopp" tests/interop/clients.cpp -lmosquittopp
try "mosquittopp (C++)" "$work/mosquittopp" "$port"
sed "s/PORT/$port/" tests/interop/exporter.yaml >"$work/exporter.yaml"
timeout 15 prometheus-mqtt-exporter -config "$work/exporter.yaml" -listen-address 127.0.0.1 -listen-port $((port + 1)) >/dev/null 2>&1 &
mosquitto_pub -p "$port" -q 1 -r -t clients/exporter/room -m '{"temperature":21.5}'
try "prometheus-mqtt-exporter" sh -c "for _ in 1 2 3 4 5; do curl -s http://127.0.0.1:$((port + 1))/metrics | grep '^temperature.* 21.5' && exit; sleep 1; done; exit 1"
printf 'BaseDir "%s"\nPIDFile "%s/pid"\nInterval 1\nLoadPlugin uptime\nLoadPlugin mqtt\n<Plugin mqtt>\n<Publish "nightjar">\nHost "127.0.0.1"\nPort "%s"\nQoS 1\n</Publish>\n</Plugin>\n' "$work" "$work" "$port" >"$work/collectd.conf"
timeout 20 collectd -f -C "$work/collectd.conf" >/dev/null 2>&1 &
try "collectd" mosquitto_sub -p "$port" -t 'collectd/#' -C 1 -W 15
exit "$failed"
