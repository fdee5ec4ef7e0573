# name: Nightjar
# program: nightjar
# version: --version
# setups: tls restart cluster
# leader-metric: nightjar_cluster_shards_led
# syncs-metric: nightjar_journal_syncs_total
#
# The defaults: what is acknowledged is synced to disk. Variables such as NIGHTJAR_NODE__WORKERS change them.

cat >nightjar.toml <<END
log.level = "error"
admin.address = "127.0.0.1:$ADMIN_PORT"

[listeners.bench]
address = "127.0.0.1:$PORT"
anonymous = true
max_connections = 1000000
END

[ "$SETUP" = tls ] && cat >>nightjar.toml <<END
certificate = "$CERTIFICATE"
key = "$KEY"
END

[ "$SETUP" = cluster ] && cat >>nightjar.toml <<END
[cluster]
listen = "127.0.0.1:$CLUSTER_PORT"
nodes = [$(printf '"127.0.0.1:%s", ' $CLUSTER_PORTS)]
insecure = true
END

exec "$PROGRAM" serve --config nightjar.toml --data data
