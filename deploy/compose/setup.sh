#!/bin/sh
# The `secrets` service of docker-compose.yml. It generates the missing secrets and copies to each service's volume only
# the secrets that the service needs. It prints no secret, and can be interrupted and repeated at any point.
#
#   docker compose run --rm secrets
#   docker compose run --rm secrets passwd add|change|remove|check|list [OPTION...] [USER]
set -eu
umask 077

# Files in the clone's deploy/compose/secrets take precedence. Deployments that began with secrets.sh keep theirs there.
clone=/etc/nightjar
host=$clone/secrets
# The `secrets` volume has each secret in one of these directories. secrets.sh copies the generated ones to the host.
generated=/secrets/store/generated
imported=/secrets/store/imported

RANDOM_SECRETS="nightjar_admin_token nightjar_client_password mosquitto_bridge_password mosquitto_client_password
    grafana_password"

fail() {
    echo "error: $*" >&2
    exit 1
}

path() {
    if [ -e "$imported/$1" ]; then echo "$imported/$1"; else echo "$generated/$1"; fi
}

has() {
    [ -e "$(path "$1")" ]
}

# put SOURCE TARGET [OWNER]: replaces TARGET atomically and durably. An unchanged file is left alone.
put() {
    ! cmp -s "$1" "$2" || return 0
    mkdir -p "${2%/*}"
    rm -f "$2.partial"
    cat "$1" >"$2.partial"
    [ -z "${3:-}" ] || chown "$3" "$2.partial"
    sync "$2.partial"
    mv -f "$2.partial" "$2"
    sync "${2%/*}"
}

# generate NAME COMMAND...: stores the output of COMMAND, unless the secret exists.
generate() {
    secret=$1
    shift
    ! has "$secret" || return 0
    "$@" >"$work/new"
    put "$work/new" "$generated/$secret"
    echo "generated $secret"
}

random_hex() {
    hex=$(od -An -v -N "$1" -tx1 /dev/urandom | tr -d ' \n')
    [ "${#hex}" -eq $(($1 * 2)) ] || fail "cannot read /dev/urandom"
    echo "$hex"
}

# password_file USER=SECRET...: prints salted SHA-512 entries, which both brokers read. mosquitto 2.0 cannot read the
# output of `nightjar passwd`. A fast hash is sufficient for random passwords.
password_file() {
    for entry in "$@"; do
        password=$(tr -d '\r' <"$(path "${entry#*=}")")
        salt=$(random_hex 6)
        digest=$(printf %s "$password$salt" | sha512sum | cut -c 1-128 | tr a-f A-F | basenc -d --base16 | base64 -w 0)
        [ "${#digest}" -eq 88 ] || fail "cannot hash a password; the image needs GNU coreutils 8.31 or later"
        echo "${entry%%=*}:\$6\$$(printf %s "$salt" | base64)\$$digest"
    done
}

check_host_directory() {
    # The nodes hide this directory with a tmpfs, and Docker cannot create a mount point in their read-only mount.
    [ -e "$host" ] || [ -L "$host" ] || install -d -m 700 -o "$(stat -c %u $clone)" -g "$(stat -c %g $clone)" "$host" ||
        fail "cannot create deploy/compose/secrets; create it on the host"
    # Treating an unreadable directory as empty would replace the credentials of an existing deployment.
    ls "$host/" >/dev/null ||
        fail "cannot read deploy/compose/secrets; it must be a directory that the container's root user can read"
}

# host_file NAME: prints the path of a secret on the host, if it is there.
host_file() {
    for file in "$host/mount-shared/$1" "$host/mount-${1%%_*}/$1" "$host/$1"; do
        [ -e "$file" ] || [ -L "$file" ] || continue
        if [ ! -f "$file" ] || [ ! -s "$file" ]; then
            fail "deploy/compose/${file#"$clone"/} is empty, a directory or a symlink that leaves deploy/compose;" \
                "replace it with a file that contains the secret, or delete it"
        fi
        echo "$file"
        return
    done
}

import_secrets() {
    # Node certificates from a previous CA are useless.
    ca=$(host_file cluster_ca)
    [ -z "$ca" ] || cmp -s "$ca" "$imported/cluster_ca" || rm -f "$imported"/node*
    of_nodes=$(for node in $nodes; do echo "${node}_key ${node}_certificate"; done)
    for name in $RANDOM_SECRETS nightjar_passwords mosquitto_passwords cluster_secret cluster_ca $of_nodes; do
        file=$(host_file "$name")
        [ -n "$file" ] || continue
        put "$file" "$imported/$name"
        rm -f "$generated/$name"
    done
}

generate_secrets() {
    for name in $RANDOM_SECRETS; do
        generate "$name" random_hex 24
    done
    generate nightjar_passwords password_file client=nightjar_client_password
    generate mosquitto_passwords password_file client=mosquitto_client_password nightjar=mosquitto_bridge_password
    # A cluster that has certificates keeps them, so that its nodes can be upgraded one at a time.
    has cluster_ca || generate cluster_secret random_hex 32
    if has cluster_secret; then
        nightjar config-docs | grep -F cluster.secret_file >/dev/null ||
            fail "the Nightjar image is too old for cluster.secret_file; run 'docker compose build'"
    else
        for node in $nodes; do
            has "${node}_certificate" || issue_certificate "$node"
        done
    fi
}

issue_certificate() {
    [ -s "$host/cluster_ca_key" ] ||
        fail "$1 has no certificate; put cluster_ca_key into deploy/compose/secrets, so that one can be issued"
    mkdir -p "$work/tls"
    cat "$(path cluster_ca)" >"$work/tls/cluster-ca.pem"
    cat "$host/cluster_ca_key" >"$work/tls/cluster-ca.key"
    nightjar cert dev "$work/tls" --node "$1" >/dev/null
    # The certificate comes last, because it marks the pair as complete.
    put "$work/tls/$1.key" "$imported/$1_key"
    put "$work/tls/$1.pem" "$imported/$1_certificate"
    echo "generated $1_certificate"
}

# stage SERVICE NAME...: selects secrets for a service.
stage() {
    directory=$work/$1
    shift
    mkdir -p "$directory"
    for name in "$@"; do
        cp -f "$(path "$name")" "$directory/$name"
    done
}

# deliver SERVICE OWNER: makes the service's volume equal to what was staged.
deliver() (
    cd "$work/$1"
    find . -type f | while IFS= read -r file; do
        put "$file" "/secrets/$1/$file" "$2"
    done
    cd "/secrets/$1"
    find . -type d -exec chmod 755 {} +
    find . -type f | while IFS= read -r file; do
        [ -e "$work/$1/$file" ] || rm -f "$file"
    done
)

deliver_to_node() {
    mkdir "$work/$1"
    # The operator's own files, such as a server certificate or the password of another bridge.
    for extra in "$host/mount-shared" "$host/mount-$1"; do
        [ ! -d "$extra" ] || cp -RLf "$extra/." "$work/$1" ||
            fail "cannot copy deploy/compose/${extra#"$clone"/}; replace symlinks that leave deploy/compose with files"
    done
    stage "$1" nightjar_passwords nightjar_admin_token mosquitto_bridge_password
    if has cluster_secret; then
        stage "$1" cluster_secret
        rm -f "$work/$1/cluster_ca" "$work/$1/$1_certificate" "$work/$1/$1_key"
        # nightjar.toml includes this file.
        printf '%s\n' '[cluster]' 'secret_file = "/run/secrets/cluster_secret"' \
            'ca = "none"' 'certificate = "none"' 'key = "none"' >"$work/$1/cluster.toml"
    else
        stage "$1" cluster_ca "$1_certificate" "$1_key"
    fi
    deliver "$1" 1883:1883
    # An existing .env may point SHARED_SECRETS and NODE_SECRETS to these paths.
    for link in shared node; do
        [ -e "/secrets/$1/$link" ] || ln -s . "/secrets/$1/$link"
    done
}

deliver_secrets() {
    for node in $nodes; do
        deliver_to_node "$node"
    done
    stage mosquitto mosquitto_passwords mosquitto_bridge_password
    deliver mosquitto 1883:1883
    stage grafana grafana_password
    deliver grafana 472:0
}

# Edits the host's password file if there is one, because the next import would undo a change to the copy.
edit_passwords() {
    action=$1
    shift
    file=$(host_file nightjar_passwords)
    nightjar passwd "$action" "${file:-$(path nightjar_passwords)}" "$@"
}

if [ $# -gt 0 ] && { [ "$1" != passwd ] || [ $# -lt 2 ]; }; then
    fail "expected no arguments, or: passwd add|change|remove|check|list [OPTION...] [USER]"
fi

# Two concurrent runs could otherwise deliver different secrets.
exec 9>/secrets/store/lock
flock 9
mkdir -p "$generated" "$imported"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Each node has a volume mounted here.
nodes=$(cd /secrets && echo node*)

check_host_directory
import_secrets
generate_secrets
if [ $# -gt 0 ]; then
    shift
    edit_passwords "$@"
    import_secrets
    deliver_secrets
else
    deliver_secrets
    echo "secrets are ready; to print the credentials, run: docker compose run --rm credentials"
fi
