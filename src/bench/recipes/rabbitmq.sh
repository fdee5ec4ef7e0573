# shellcheck shell=sh
# name: RabbitMQ
# program: rabbitmq-server
# version-command: ls "${PROGRAM%/*}/../lib/rabbitmq/plugins" | sed -n 's/^rabbit-//p'
# setups: cluster
# standalone: no
# slow-disk: no
# install: `micromamba create -p DIR -c conda-forge rabbitmq-server`, and set RABBITMQ_BIN to DIR/bin/rabbitmq-server
#
# Each persistent session has a quorum queue with three replicas, which syncs before it acknowledges.

# $PROGRAM itself is a wrapper. Debian's would switch to the user and the directories of the system service.
server=${PROGRAM%/*}/../lib/rabbitmq/sbin/rabbitmq-server
if [ ! -x "$server" ]; then
    echo "this recipe needs the rabbitmq-server package of conda-forge: set RABBITMQ_BIN"
    exit 1
fi
export PATH="${PROGRAM%/*}:$PATH"

# The nodes share the cookie of the first one that creates the link.
export HOME="${PWD%/*}"
(umask 077 && od -An -N16 -tx1 /dev/urandom | tr -d ' \n' >cookie)
ln cookie "$HOME/.erlang.cookie" 2>/dev/null

# Erlang would start epmd as a daemon that listens on all interfaces and outlives the benchmark.
export ERL_EPMD_PORT="$SHARED_PORT" ERL_EPMD_ADDRESS=127.0.0.1
export ERL_FLAGS='-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}'
# The syslog client is unused, but it opens a UDP socket, by default on all interfaces.
ERL_FLAGS="$ERL_FLAGS -syslog protocol {rfc5424,udp,[{ip,{127,0,0,1}}]}"
if [ "$CLUSTER_PORT" = "${CLUSTER_PORTS%% *}" ]; then
    epmd &
fi
until epmd -names >/dev/null 2>&1; do sleep 0.1; done

echo '[rabbitmq_mqtt].' >enabled_plugins
cat >rabbitmq.conf <<END
log.console = true
log.console.level = error
log.file = false
listeners.tcp = none
distribution.listener.interface = 127.0.0.1
mqtt.listeners.tcp.1 = 127.0.0.1:$PORT
mqtt.durable_queue_type = quorum
mqtt.prefetch = 100
cluster_formation.peer_discovery_backend = classic_config
END
for member in $CLUSTER_PORTS; do
    echo "cluster_formation.classic_config.nodes.$member = node$member@localhost"
done >>rabbitmq.conf

export RABBITMQ_NODENAME="node$CLUSTER_PORT@localhost" RABBITMQ_DIST_PORT="$CLUSTER_PORT"
export RABBITMQ_CONFIG_FILE="$PWD/rabbitmq.conf" RABBITMQ_ENABLED_PLUGINS_FILE="$PWD/enabled_plugins"
export RABBITMQ_MNESIA_BASE="$PWD/data" RABBITMQ_LOG_BASE="$PWD"
exec "$server"
