#!/bin/sh
# Operations on the Compose deployment that take several steps. It runs on the host. See docs/deployment.md.
set -eu
top=$(cd "$(dirname "$0")/../.." && pwd)

USAGE="usage: sh deploy/compose/manage.sh COMMAND
  backup DIRECTORY    save the data, secrets and local configuration in a new directory
  restore DIRECTORY   start a deployment that has no data from a backup
  replace NODE        erase a node's data, and copy it again from the other nodes
  rotate-secret       replace the cluster secret
  upgrade             recreate one node at a time with the current image and files"
DATA=/var/lib/nightjar
FORMER_SUBNET=172.31.83.0/24

fail() {
    echo "error: $*" >&2
    exit 1
}

compose() {
    if docker compose version >/dev/null 2>&1; then docker compose "$@"; else docker-compose "$@"; fi
}

setup() {
    compose run --rm -T secrets "$@"
}

# on NODE ARGUMENT...: runs nightjar in a node's container.
on() (
    node=$1
    shift
    compose exec -T "$node" nightjar "$@"
)

# retry ATTEMPTS WHAT COMMAND...: repeats a command until it succeeds.
retry() {
    left=$1
    what=$2
    shift 2
    echo "waiting until $what"
    until output=$("$@" 2>&1); do
        left=$((left - 1))
        [ "$left" -gt 0 ] || fail "timed out waiting until $what: $output"
        sleep 1
    done
}

wait_for() {
    retry 600 "$1 is ready" on "$1" health
}

find_nodes() {
    services=$(compose config --services)
    nodes=$(echo "$services" | grep '^node[0-9]*$' | sort)
}

# find_ready [EXCEPT]: sets `peer` to a ready node, and `ready` to the number of ready nodes.
find_ready() {
    ready=0
    for candidate in $nodes; do
        if [ "$candidate" != "${1:-}" ] && on "$candidate" health >/dev/null 2>&1; then
            peer=$candidate
            ready=$((ready + 1))
        fi
    done
}

backup() {
    [ ! -e "$1" ] || fail "$1 exists; name a new directory"
    find_nodes
    find_ready
    [ "$ready" -gt 0 ] || fail "no node is ready"
    umask 077
    work=$(mktemp -d "$1.partial.XXXXXX")
    # This refills the secrets volume if it has been pruned.
    setup >/dev/null
    compose run --rm -T credentials --backup >"$work/secrets.tar"
    tar -tf "$work/secrets.tar" | grep '/nightjar_passwords$' >/dev/null || fail "cannot read the secrets"
    for file in .env docker-compose.override.y*ml deploy/compose/*.local.* deploy/compose/secrets; do
        [ ! -e "$file" ] || echo "$file"
    done | tar -cf "$work/files.tar" -T -
    on "$peer" ctl backup - >"$work/nightjar.backup"
    sync "$work"/*
    mv "$work" "$1"
    echo "the backup is in $1"
}

# restore_files TEST...: copies the unpacked files that pass a test of `find` into the clone, unless they exist.
restore_files() {
    (cd "$work" && find . ! -type d "$@") | while IFS= read -r file; do
        if [ ! -e "$file" ] && [ ! -L "$file" ]; then
            mkdir -p "${file%/*}"
            cp -pP "$work/$file" "$file"
        elif ! cmp -s "$work/$file" "$file"; then
            echo "warning: keeping ${file#./}, which differs from the backup" >&2
        fi
    done
}

restore() {
    for file in files.tar secrets.tar nightjar.backup; do
        [ -s "$1/$file" ] || fail "$1 is not a complete backup: $file is missing or empty"
    done
    containers=$(compose ps -q)
    [ -z "$containers" ] || fail "the deployment has containers; a restore needs new volumes"
    work=$(mktemp -d)
    tar -C "$work" -xpf "$1/files.tar"
    # These files select the project, the image and the nodes. The others wait until the volumes have been checked.
    restore_files ! -path './deploy/*'
    find_nodes
    setup restore <"$1/secrets.tar"
    for node in $nodes; do
        compose run --rm -T --no-deps "$node" store restore - --data $DATA --dry-run <"$1/nightjar.backup" >/dev/null ||
            fail "cannot restore the backup on $node; no data was changed"
    done
    restore_files -path './deploy/*'
    compose run --rm -T --no-deps node1 store restore - --data $DATA <"$1/nightjar.backup"
    compose up -d
    for node in $nodes; do
        wait_for "$node"
    done
}

replace() {
    find_nodes
    echo "$nodes" | grep -qxF -e "$1" || fail "there is no node named $1"
    find_ready "$1"
    [ $((ready * 2)) -gt $(($(echo "$nodes" | wc -l))) ] ||
        fail "the other ready nodes are not a majority, so the data of $1 may be needed; nothing was changed"
    setup >/dev/null
    compose stop "$1"
    retry 60 "the cluster accepts the replacement" on "$peer" ctl cluster replace "$1"
    wait_for "$peer"
    compose run --rm -T --no-deps --entrypoint find "$1" $DATA -mindepth 1 -maxdepth 1 \
        ! -name backups ! -name lost+found -exec rm -rf {} +
    compose up -d "$1"
    wait_for "$1"
}

# Each reload confirms that all nodes have loaded the previous step.
rotate_secret() {
    for step in add promote finish; do
        reload_all
        setup rotate "$step"
    done
    reload_all
    echo "the cluster secret has been replaced"
}

# The last step closes the connections between the nodes, which can interrupt the reload that applies it.
reload_all() {
    retry 10 "all nodes have reloaded" on node1 ctl reload --all
}

upgrade() {
    find_nodes
    # A network cannot change its range while containers use it.
    for node in $nodes; do
        subnet=$(compose exec -T "$node" printenv FRONT_SUBNET) ||
            fail "$node is not running; start it with 'docker compose start $node'"
        if [ "$subnet" = $FORMER_SUBNET ] && ! grep -qs '^FRONT_SUBNET=.' .env; then
            printf '\nFRONT_SUBNET=%s\n' "$subnet" >>.env
            echo "recorded the network's range in .env"
        fi
        wait_for "$node"
    done
    # If the secrets need attention, stop while all nodes still run.
    setup >/dev/null
    for node in $nodes; do
        compose up -d "$node"
        wait_for "$node"
    done
    compose up -d
}

case ${2:-} in /*) directory=$2 ;; *) directory=$PWD/${2:-} ;; esac
cd "$top"
exec </dev/null
work=
trap '[ -z "$work" ] || rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM

case "$#:${1:-}" in
    2:backup) backup "${directory%/}" ;;
    2:restore) restore "$directory" ;;
    2:replace) replace "$2" ;;
    1:rotate-secret) rotate_secret ;;
    1:upgrade) upgrade ;;
    *)
        echo "$USAGE" >&2
        exit 2
        ;;
esac
