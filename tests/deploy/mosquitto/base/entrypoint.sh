#!/bin/sh
# As the official image does, gives the volumes to the broker's user.
if [ "$(id -u)" = 0 ]; then
    chown -R "${PUID:-1883}:${PGID:-1883}" /mosquitto/data /mosquitto/log
fi
exec "$@"
