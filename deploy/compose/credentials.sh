#!/bin/sh
# The `credentials` service of docker-compose.yml. It prints what setup.sh has stored.
#
#   docker compose run --rm credentials            all credentials
#   docker compose run --rm -T credentials NAME    one value, for scripts
#
# secrets.sh passes --export to get a tar archive of the generated secrets. manage.sh passes --backup to get all.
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

# client_password BROKER: prints the password of the user `client` if the broker accepts it.
client_password() {
    if [ ! -f "$(path "$1_client_password")" ]; then
        echo "(unknown)"
    elif value "$1_client_password" |
        nightjar passwd check --stdin "$(path "$1_passwords")" client >/dev/null 2>&1; then
        value "$1_client_password"
    else
        echo "(changed or removed)"
    fi
}

[ -e "$(path mosquitto_passwords)" ] || fail "the secrets volume has no credentials; run 'docker compose up -d' first"

case ${1:-} in
    "")
        row NAME USER VALUE
        row nightjar_client_password client "$(client_password nightjar)"
        row nightjar_admin_token - "$(value nightjar_admin_token)"
        row mosquitto_client_password client "$(client_password mosquitto)"
        row grafana_password admin "$(value grafana_password)"
        ;;
    --export) tar -C "$store/generated" --exclude '*.partial' -cf - . ;;
    --backup) tar -C "$store" --exclude '*.partial' -cf - generated imported ;;
    *) value "$1" ;;
esac
