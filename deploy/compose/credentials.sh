#!/bin/sh
# The `credentials` service of docker-compose.yml. It prints what setup.sh has stored.
#
#   docker compose run --rm credentials            all credentials
#   docker compose run --rm -T credentials NAME    one value, for scripts
#
# secrets.sh passes --export to get a tar archive of the generated secrets.
set -eu
store=/secrets/store

fail() {
    echo "error: $*" >&2
    exit 1
}

path() {
    if [ -e "$store/imported/$1" ]; then echo "$store/imported/$1"; else echo "$store/generated/$1"; fi
}

value() {
    [ -f "$(path "$1")" ] || fail "there is no secret named $1; omit the name to list the credentials"
    printf '%s\n' "$(tr -d '\r' <"$(path "$1")")"
}

row() {
    printf '%-26s %-7s %s\n' "$@"
}

[ -e "$(path mosquitto_passwords)" ] || fail "there are no credentials yet; run 'docker compose up -d' first"

case ${1:-} in
    "")
        client=$(value nightjar_client_password)
        echo "$client" | nightjar passwd check --stdin "$(path nightjar_passwords)" client >/dev/null 2>&1 ||
            client="(changed or removed)"
        row NAME USER VALUE
        row nightjar_client_password client "$client"
        row nightjar_admin_token - "$(value nightjar_admin_token)"
        row mosquitto_client_password client "$(value mosquitto_client_password)"
        row grafana_password admin "$(value grafana_password)"
        ;;
    --export) tar -C "$store/generated" --exclude '*.partial' -cf - . ;;
    *) value "$1" ;;
esac
