# name: FlashMQ
# program: flashmq
# version: --version
# setups: tls restart
#
# As it ships, with higher limits where it would only drop messages, and with `tcp_nodelay`, without which it stalls for
# 40 ms. Everything is in memory; for a restart it is saved when the broker stops.

# The paths are relative, since FlashMQ ends a value at a space.
[ "$SETUP" = tls ] && cp "$CERTIFICATE" crt.pem && cp "$KEY" key.pem

cat >flashmq.conf <<END
allow_anonymous true
log_level error
max_qos_msg_pending_per_client 65000
max_qos_bytes_pending_per_client 1000000000
client_max_write_buffer_size 16000000
retained_messages_node_limit 40000000
max_event_loop_drift 60000
$([ "$SETUP" = restart ] && echo "storage_dir .")
listen {
  protocol mqtt
  inet_protocol ip4
  inet4_bind_address 127.0.0.1
  port $PORT
  tcp_nodelay true
  $([ "$SETUP" = tls ] && printf 'fullchain crt.pem\nprivkey key.pem')
}
END

exec "$PROGRAM" -c flashmq.conf
