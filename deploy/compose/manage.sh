#!/bin/sh
# Operations on the Compose deployment that take several steps. It runs on the host. See docs/deployment.md.
set -eu
top=$(cd "$(dirname "$0")/../.." && pwd)

USAGE="usage: sh deploy/compose/manage.sh COMMAND
  apply                 check the configuration, then recreate the changed containers, one node at a time
  backup DIRECTORY      save the data, secrets and local configuration in a new directory
  restore DIRECTORY     start a deployment that has no data from a backup
  replace NODE          erase a node's data, and copy it again from the other nodes
  rotate-secret         replace the cluster secret
  shrink                remove node4 and node5, and delete their volumes
  upgrade [DIRECTORY]   apply a new image, after a backup below DIRECTORY (default: nightjar-backups in the clone)
  rollback              return to the image from before the upgrade"
SELF="sh deploy/compose/manage.sh"
BACKUPS=$top/nightjar-backups
# Git ignores these files. A backup omits them, because they describe an image on this host.
PREVIOUS_IMAGE=deploy/compose/.previous.local.image
PREVIOUS_SETTINGS=deploy/compose/.previous.local.settings
LABEL=com.docker.compose
DATA=/var/lib/nightjar
HAPROXY_CONFIG=/etc/nightjar/haproxy.cfg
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

# save FILE COMMAND...: replaces a file atomically with the output of a command.
save() (
    file=$1
    shift
    "$@" >"$file.partial"
    sync "$file.partial"
    mv -f "$file.partial" "$file"
)

# Sets `config` to the resolved Compose files, and `nodes` to the nodes that they define.
find_nodes() {
    config=$(compose config)
    nodes=$(echo "$config" | sed -n '/^services:/,/^[a-z]/s/^  \(node[0-9]*\):$/\1/p' | sort)
}

# configured KEY: prints a value from the definition of the first node.
configured() {
    echo "$config" | sed -n "/^  node[0-9]*:\$/,/^  [a-z]/s/^ *$1: //p" | sed -n 1p | tr -d "\"'"
}

# Sets `project` to the name of the Compose project. It is empty if the deployment has no containers.
find_project() {
    project=
    containers=$(compose ps -a -q)
    for container in $containers; do
        project=$(docker inspect -f "{{index .Config.Labels \"$LABEL.project\"}}" "$container")
        break
    done
}

# inspect SERVICE TEMPLATE: prints a property of a service's container, or nothing if it has no container. The versions
# of `compose ps` differ in which containers they list.
inspect() (
    [ -n "$project" ] || exit 0
    container=$(docker ps -q --latest --filter "label=$LABEL.project=$project" --filter "label=$LABEL.oneoff=False" \
        --filter "label=$LABEL.service=$1")
    [ -z "$container" ] || docker inspect -f "$2" "$container"
)

is_running() {
    [ "$(inspect "$1" '{{.State.Status}}')" = running ]
}

# becomes_ready NODE ATTEMPTS: fails early if the node exits.
becomes_ready() (
    left=$2
    until on "$1" health >/dev/null 2>&1; do
        left=$((left - 1))
        { [ "$left" -gt 0 ] && is_running "$1"; } || exit 1
        sleep 1
    done
)

# wait_for NODE [ADVICE]
wait_for() {
    echo "waiting until $1 is ready"
    ! becomes_ready "$1" 600 || return 0
    compose logs --tail 10 "$1" >&2
    on "$1" health >&2 || fail "$1 is not ready; correct the cause that 'docker compose logs $1' shows${2:+, $2}"
}

# A network cannot change its range while containers use it, so Compose would stop them all.
keep_network() {
    for node in $nodes; do
        subnet=$(inspect "$node" '{{range .Config.Env}}{{println .}}{{end}}' | sed -n 's/^FRONT_SUBNET=//p')
        if [ "$subnet" = $FORMER_SUBNET ] && ! grep -qs '^FRONT_SUBNET=.' .env; then
            printf '\nFRONT_SUBNET=%s\n' "$subnet" >>.env
            echo "recorded the network's range in .env"
            find_nodes
        fi
        [ -z "$subnet" ] || [ "$subnet" = "$(configured FRONT_SUBNET)" ] ||
            fail "the network of $node cannot change its range while it is in use; set FRONT_SUBNET=$subnet in .env," \
                "or run 'docker compose --profile watch down' first"
    done
}

find_deployment() {
    find_nodes
    find_project
    keep_network
}

# require PROBLEM COMMAND...: runs a check, and shows its output only if it fails.
require() {
    problem=$1
    shift
    ! output=$("$@" 2>&1) || return 0
    echo "$output" >&2
    fail "$problem; no container was stopped, so correct the error above and repeat the command"
}

check_secrets() {
    require "the secrets cannot be delivered" setup
}

# check_node NODE [OPTION...]: uses a temporary container, which has the image, mounts and variables of the next one.
check_node() (
    node=$1
    shift
    require "$node would not start with the image $(configured image)" \
        compose run --rm -T --no-deps "$node" check-config "$@"
)

# `compose up` stops the changed containers before anything reads the new files.
check() {
    echo "checking the configuration"
    check_secrets
    for node in $nodes; do
        check_node "$node"
    done
    # The check resolves no names. On a host without a name server, each stopped node would delay it by a minute.
    require "HAProxy would not start" \
        compose run --rm -T --no-deps -e RES_OPTIONS=attempts:0 haproxy haproxy -c -dr -f $HAPROXY_CONFIG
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
    find_ready
    [ "$ready" -gt 0 ] || fail "no node is ready"
    mask=$(umask)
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
    umask "$mask"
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
    find_project
    for node in $nodes; do
        wait_for "$node"
    done
}

replace() {
    find_deployment
    echo "$nodes" | grep -qxF -e "$1" || fail "there is no node named $1"
    find_ready "$1"
    [ $((ready * 2)) -gt $(($(echo "$nodes" | wc -l))) ] ||
        fail "the other ready nodes are not a majority, so the data of $1 may be needed; nothing was changed"
    check_secrets
    # The data directory may be damaged, and is about to be erased.
    check_node "$1" --data $DATA/empty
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

# recreate_nodes ADVICE: recreates the changed nodes. A ready node is stopped only while all others are ready.
recreate_nodes() {
    serving=
    failed=
    for node in $nodes; do
        if becomes_ready "$node" 30; then serving="$serving $node"; else failed="$failed $node"; fi
    done
    # The failed nodes start together, because none of them can become ready without a quorum.
    if [ -n "$failed" ]; then
        # A node in a crash loop would otherwise wait for Docker's next attempt.
        for node in $failed; do
            is_running "$node" || compose stop "$node"
        done
        # shellcheck disable=SC2086 # A list of names.
        compose up -d $failed
        find_project
    fi
    for node in $serving; do
        wait_for_all "$1"
        compose up -d "$node"
    done
    wait_for_all "$1"
}

wait_for_all() {
    for other in $nodes; do
        on "$other" health >/dev/null 2>&1 || wait_for "$other" "$1"
    done
}

recreate_other_services() {
    compose up -d
    # Compose does not compare mounted files, and a container keeps the old file when Git replaces it.
    source=$(inspect haproxy '{{range .Mounts}}{{if eq .Destination "'$HAPROXY_CONFIG'"}}{{.Source}}{{end}}{{end}}')
    if [ -r "$source" ] && ! compose exec -T haproxy cat $HAPROXY_CONFIG | cmp -s - "$source"; then
        compose restart haproxy
    fi
    # The targets of Prometheus depend on the number of nodes.
    ! is_running prometheus || compose up -d prometheus
}

image_id() {
    docker image inspect -f '{{.Id}}' "$1" 2>/dev/null || true
}

# find_outdated IMAGE: sets `outdated` to the nodes whose containers have another image, and `current` to the others.
find_outdated() {
    wanted=$(image_id "$1")
    outdated=
    current=
    for node in $nodes; do
        case $(inspect "$node" '{{.Image}}') in
            "") ;;
            "$wanted") current="$current $node" ;;
            *) outdated="$outdated $node" ;;
        esac
    done
}

# upgrade_status NODE FIELD: prints nothing if the node is down, or if its release has no such command.
upgrade_status() {
    on "$1" ctl --json upgrade status 2>/dev/null | tr -d ' "\n' | sed -n "s/.*[{,]$2:\([^,}]*\).*/\1/p"
}

# Reads the tag that keeps the previous image, its original name, its release and the protocol that was active then.
read_previous() {
    [ -s $PREVIOUS_IMAGE ] && read -r previous previous_name previous_release previous_protocol <$PREVIOUS_IMAGE
}

# Whether the recorded upgrade is incomplete or not finalized. A repeated upgrade must then keep the way back.
is_upgrade_open() (
    read_previous || exit 1
    find_outdated "$previous"
    [ -z "$current" ] || exit 0
    [ -n "$wanted" ] || exit 1
    for node in $outdated; do
        [ "$(upgrade_status "$node" rollback_release)" != "$previous_release" ] || exit 0
    done
    exit 1
)

# Sets `origin` to a running node that has the image from before the upgrade. An upgrade reaches the last node last.
find_origin() {
    origin=
    for node in $outdated; do
        ! is_running "$node" || origin=$node
    done
}

check_rolling_upgrade() {
    case $(on "$origin" version) in
    "nightjar 0."[123].*)
        fail "$origin runs a release before 0.4.0, which cannot share a cluster with this one; upgrade to 0.4.0 first," \
            "or take a backup and run 'docker compose stop && docker compose up -d'"
        ;;
    esac
}

keep_previous_image() {
    previous=nightjar-previous:$project
    version=$(on "$origin" version)
    # An engine can delete the image of a running container when a build takes its name.
    docker tag "$(inspect "$origin" '{{.Image}}')" "$previous" ||
        { [ -n "$(image_id "$previous")" ] && [ "$(docker run --rm "$previous" version)" = "$version" ]; } ||
        fail "cannot keep the image of $origin; build $version as $previous, and repeat the command"
    save $PREVIOUS_IMAGE echo "$previous" "$(inspect "$origin" '{{.Config.Image}}')" \
        "$(echo "$version" | awk 'NR == 1 { print $2 }')" "$(upgrade_status "$origin" active_protocol)"
    echo "the previous image is kept as $previous"
}

# prepare_upgrade DIRECTORY: checks the configuration with both releases, and secures the way back.
prepare_upgrade() {
    origin=
    is_upgrade_open || find_origin
    [ -z "$origin" ] || check_rolling_upgrade
    [ -z "$origin" ] || save $PREVIOUS_SETTINGS on "$origin" config-docs
    check
    for node in $outdated; do
        ! is_running "$node" ||
            require "$node could not restart with its present release, so new settings must wait for the upgrade" \
                on "$node" check-config
    done
    find_ready
    [ "$ready" -gt 0 ] ||
        fail "no node is ready for the backup; run 'docker compose start', or upgrade without a backup with" \
            "'docker compose up -d'"
    if [ ! -d "$1" ]; then
        mkdir -p "$1"
        # The backups contain secrets.
        echo '*' >"$1/.gitignore"
    fi
    backup "$1/$(date -u +%Y%m%dT%H%M%SZ)"
    [ -z "$origin" ] || keep_previous_image
}

# apply DIRECTORY: each step follows from the state of the containers, so an interrupted command can be repeated.
# Compose always uses the current image, so any change can turn out to be an upgrade.
apply() {
    find_outdated "$(configured image)"
    if [ -n "$outdated" ]; then
        prepare_upgrade "$1"
        recreate_nodes "then repeat the command; to undo the upgrade, run '$SELF rollback'"
    else
        echo "no node changes its image, so no backup is taken"
        check
        recreate_nodes "then repeat the command"
    fi
    is_upgrade_open || rm -f $PREVIOUS_SETTINGS
    recreate_other_services
    echo "all nodes are ready"
}

upgrade() {
    find_deployment
    [ -n "$project" ] ||
        fail "the deployment has no containers; start it with the previous image, or upgrade without a backup with" \
            "'docker compose up -d'"
    apply "$1"
}

# A node that crashes must not block the rollback, which may be its only repair. The previous release rejects a newer
# data directory without changing it.
check_not_finalized() {
    # A node on the previous image shows that the upgrade is incomplete, or that a rollback has passed this check.
    evidence=$current
    intact=
    for node in $outdated; do
        state=$(inspect "$node" '{{.State.Status}} {{.State.ExitCode}}')
        if [ "$state" = "exited 0" ] || becomes_ready "$node" 30; then intact=$node; fi
        protocol=$(upgrade_status "$node" active_protocol)
        # A node reports 0 until it knows the state of its cluster.
        [ "${protocol:-0}" != 0 ] || continue
        [ "$protocol" = "$previous_protocol" ] ||
            [ "$(upgrade_status "$node" rollback_release)" = "$previous_release" ] ||
            fail "the upgrade to protocol $protocol is finalized, so $previous_release cannot read the data of $node;" \
                "no container was stopped; to go back, restore the backup from before the upgrade with that release"
        evidence=$node
    done
    [ -n "$evidence" ] || [ -z "$intact" ] ||
        fail "cannot tell whether the upgrade is finalized, because $intact does not answer 'ctl upgrade status';" \
            "run 'docker compose start', and repeat the command"
}

rollback() {
    read_previous || fail "there is nothing to roll back, because '$SELF upgrade' has replaced no image in this clone"
    [ -n "$(image_id "$previous")" ] ||
        fail "the image $previous has been deleted; build or pull $previous_release under that name"
    find_deployment
    [ -n "$project" ] || fail "the deployment has no containers; run 'docker compose up -d' first"
    find_outdated "$previous"
    check_not_finalized
    name=$(configured image)
    # A name such as nightjar:0.4.0 must not be given to another release.
    [ "$name" = "$previous_name" ] || [ "$(image_id "$name")" = "$wanted" ] ||
        fail "NIGHTJAR_IMAGE was changed to $name for the upgrade; set it to $previous_name, and repeat the command"
    export NIGHTJAR_PULL_POLICY=never
    (
        export NIGHTJAR_IMAGE="$previous"
        find_nodes
        check
    )
    # The name moves back, so that a later `compose up` does not repeat the upgrade.
    [ "$(image_id "$name")" = "$wanted" ] || docker tag "$previous" "$name"
    recreate_nodes "then repeat the command; if its data is too new, run 'docker compose up -d --build'"
    recreate_other_services
    echo "all nodes run $previous_release; to upgrade again, first build or pull the new image"
}

# .env changes last, so an interrupted command still finds the two nodes.
remove_two_nodes() {
    [ "$(echo "$nodes" | tr '\n' ' ')" = "node1 node2 node3 node4 node5 " ] ||
        fail "the Compose files do not define exactly node1 to node5; use 'nightjar ctl cluster shrink' instead"
    if [ -n "${COMPOSE_FILE:-}" ] || ! grep -qs '^COMPOSE_FILE=.*five-nodes\.yml' .env; then
        fail "cannot deselect five-nodes.yml; set COMPOSE_FILE in .env, and not in the environment"
    fi
    settings=$(sed '/^COMPOSE_FILE=/s|:[^:]*five-nodes\.yml||' .env)
    (
        COMPOSE_FILE=$(echo "$settings" | sed -n 's/^COMPOSE_FILE=//p' | tail -n 1 | tr -d "\"'")
        export COMPOSE_FILE
        require "the Compose files must be valid without node4 and node5" compose config
    )
    check
    on node1 ctl cluster shrink 3 --yes
    members=$(on node1 ctl --json cluster status)
    case $members in
        *'"node4"'* | *'"node5"'*) fail "the cluster still needs node4 or node5; return node1 to node3 to it first" ;;
    esac
    # A removed node exits, and Docker would restart it forever. The container of `secrets` also uses their volumes.
    compose rm -s -f node4 node5 secrets
    retry 60 "the cluster has three replicas" on node1 ctl cluster replicas 3
    # A removed node can rejoin only with an empty data directory.
    for name in node4-data node5-data node4-secrets node5-secrets; do
        volume=$(docker volume ls -q --filter "label=$LABEL.project=$project" --filter "label=$LABEL.volume=$name")
        [ -z "$volume" ] || docker volume rm "$volume"
    done
    printf '%s\n' "$settings" >.env
}

shrink() {
    find_deployment
    case $nodes in *node4* | *node5*) remove_two_nodes ;; esac
    find_nodes
    apply "$BACKUPS"
}

case ${2:-} in /*) directory=$2 ;; *) directory=$PWD/${2:-} ;; esac
cd "$top"
exec </dev/null
work=
trap '[ -z "$work" ] || rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM

case "$#:${1:-}" in
    2:backup)
        find_nodes
        backup "${directory%/}"
        ;;
    2:restore) restore "$directory" ;;
    2:replace) replace "$2" ;;
    1:rotate-secret) rotate_secret ;;
    1:shrink) shrink ;;
    1:apply)
        find_deployment
        apply "$BACKUPS"
        ;;
    1:upgrade) upgrade "$BACKUPS" ;;
    2:upgrade) upgrade "${directory%/}" ;;
    1:rollback) rollback ;;
    *)
        echo "$USAGE" >&2
        exit 2
        ;;
esac
