# name: mosquitto
# program: mosquitto
# version: -h
# setups: tls restart
#
# As it ships, without the limit on queues, which would only drop messages. Everything is in memory; for a restart it is
# saved when the broker stops.

cat >mosquitto.conf <<END
user $(id -un)
log_type error
log_dest stderr
allow_anonymous true
max_queued_messages 0
listener $PORT 127.0.0.1
END

# Without `set_tcp_nodelay`, CONNACK waits 40 ms behind the tickets of the TLS session.
[ "$SETUP" = tls ] && cat >>mosquitto.conf <<END
certfile $CERTIFICATE
keyfile $KEY
set_tcp_nodelay true
END

[ "$SETUP" = restart ] && cat >>mosquitto.conf <<END
persistence true
persistence_location $PWD/
END

exec "$PROGRAM" -c mosquitto.conf
