# shellcheck shell=sh
# name: NATS
# program: nats-server
# version: --version
# setups: cluster
# standalone: no
# slow-disk: no
# install: `apt install nats-server` on Debian 13 or later, or set NATS_BIN to a nats-server 2.10 or later
#
# JetStream with three replicas. By default it acknowledges without syncing, which is not comparable.

routes=
for member in $CLUSTER_PORTS; do
    routes="$routes \"nats://127.0.0.1:$member\","
done

cat >nats.conf <<END
server_name: node$CLUSTER_PORT
listen: "127.0.0.1:$ADMIN_PORT"
max_payload: 16MB
max_pending: 256MB
jetstream { store_dir: "$PWD/data", sync_interval: always }
cluster { name: bench, listen: "127.0.0.1:$CLUSTER_PORT", routes: [${routes%,}] }
mqtt { listen: "127.0.0.1:$PORT", stream_replicas: 3 }
END

# When the nodes start at the same moment, JetStream sometimes never finds three peers for its streams.
for member in $CLUSTER_PORTS; do
    [ "$member" = "$CLUSTER_PORT" ] && break
    sleep 0.4
done

exec "$PROGRAM" --config nats.conf
