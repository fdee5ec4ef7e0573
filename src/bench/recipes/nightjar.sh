# name: Nightjar
# program: nightjar
# version: --version
# setups: tls restart cluster replace bridge streams
# leader-metric: nightjar_cluster_shards_led
# syncs-metric: nightjar_journal_syncs_total
# checkpoints-metric: nightjar_store_checkpoints_total
# journal-metric: nightjar_journal_written_bytes_total
# ready-path: /readyz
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

{ [ "$SETUP" = cluster ] || [ "$SETUP" = replace ]; } && cat >>nightjar.toml <<END
[cluster]
listen = "127.0.0.1:$CLUSTER_PORT"
nodes = [$(printf '"127.0.0.1:%s", ' $CLUSTER_PORTS)]
insecure = true
END

[ "$SETUP" = replace ] && cat >>nightjar.toml <<END
replace_after = "5s"
END

[ "$SETUP" = bridge ] && cat >>nightjar.toml <<END
[bridges.remote]
address = "mqtt://127.0.0.1:$REMOTE_PORT"
topics = ["bench/device/# out 1"]
END

{ [ "$SETUP" = remote ] || [ "$SETUP" = streams ]; } && cat >>nightjar.toml <<END
[session]
queue_messages = "unlimited"
queue_bytes = "unlimited"
END

[ "$SETUP" = streams ] && export NIGHTJAR_ADMIN__READ_TOKEN=benchmark-read-token && cat >>nightjar.toml <<END
[streams.history]
topics = ["bench/history/#", "bench/home/#"]
max_bytes = "100GiB"

[streams.capped]
topics = ["bench/capped/#"]
max_bytes = "64MiB"
END

[ -n "$CHECKPOINT_MS" ] && cat >>nightjar.toml <<END
[store]
checkpoint_interval = "${CHECKPOINT_MS}ms"
END

exec "$PROGRAM" serve --config nightjar.toml --data data
