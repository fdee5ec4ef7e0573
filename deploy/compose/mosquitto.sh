#!/bin/sh
# Runs a mosquitto command, and reloads mosquitto when setup.sh replaces its password file. The nodes load a new bridge
# password automatically, so mosquitto would otherwise reject the bridge.
set -eu
passwords=/run/secrets/mosquitto_passwords

loaded=$(cat $passwords)
while sleep 2; do
    current=$(cat $passwords) || continue
    [ "$current" = "$loaded" ] || kill -HUP $$
    loaded=$current
done &
exec "$@"
