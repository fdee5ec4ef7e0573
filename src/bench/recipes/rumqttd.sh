# name: rumqttd
# program: rumqttd
# version: --version
#
# As it ships, with higher limits for connections and payloads. Everything is in memory.

cat >rumqttd.toml <<END
id = 0

[router]
id = 0
max_connections = 100000
max_outgoing_packet_count = 200
max_segment_size = 104857600
max_segment_count = 10

[v4.1]
name = "bench"
listen = "127.0.0.1:$PORT"
next_connection_delay_ms = 0

[v4.1.connections]
connection_timeout_ms = 60000
max_payload_size = 1048576
max_inflight_count = 100
dynamic_filters = true
END

exec "$PROGRAM" -q -c rumqttd.toml
