#!/bin/sh
# The `secrets` service of docker-compose.yml. It generates the missing secrets and copies to each service's volume only
# the secrets that the service needs. It prints no secret, and can be interrupted and repeated at any point.
#
# A service's copy of a secret is overwritten only if the operator has replaced that value. Any other difference between
# the copies stops the script before it delivers anything.
#
#   docker compose run --rm secrets
#   docker compose run --rm secrets passwd add|change|remove|check|list [OPTION...] [USER]
#   docker compose run --rm secrets rotate NAME     replace the password of a `client` user or of the bridge
#   docker compose run --rm secrets adopt SOURCE    where copies differ, use those of `store` or of a service
#   docker compose run --rm secrets regenerate      generate the secrets of which no copy is left
#
# manage.sh uses `rotate add|promote|finish` and `restore`.
set -eu
umask 077

# Files in the clone's deploy/compose/secrets take precedence. Deployments that began with secrets.sh keep theirs there.
clone=/etc/nightjar
host=$clone/secrets
# The `secrets` volume has each secret in one of these directories. secrets.sh copies the generated ones to the host.
generated=/secrets/store/generated
imported=/secrets/store/imported
# Has a file NAME.DIGEST for each value that the operator has replaced.
replaced=/secrets/store/replaced
# manage.sh lists the settings of the previous release here, for as long as a node may run that release.
previous_settings=$clone/.previous.local.settings

BROKER_SECRETS="nightjar_passwords nightjar_admin_token mosquitto_bridge_password"
# The nodes do not use these. Their volumes, which survive a prune, hold copies that only root can read.
SPARE_SECRETS="nightjar_client_password mosquitto_client_password mosquitto_passwords grafana_password"
SECRETS="$BROKER_SECRETS $SPARE_SECRETS cluster_secret"
# Each of these has its hash in the password file of a broker.
PASSWORDS="nightjar_client_password mosquitto_client_password mosquitto_bridge_password"
SELF="docker compose run --rm secrets"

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

# marker NAME FILE: prints the path that marks the contents of FILE as a replaced value of the secret.
marker() {
    sum=$(sha256sum <"$2")
    echo "$replaced/$1.${sum%% *}"
}

# store FILE TARGET: changes a secret in the store, and allows the copies of its previous value to be overwritten.
store() {
    ! cmp -s "$1" "$2" || return 0
    ! has "${2##*/}" || put /dev/null "$(marker "${2##*/}" "$(path "${2##*/}")")"
    rm -f "$(marker "${2##*/}" "$1")"
    put "$1" "$2"
}

# update NAME FILE: changes a secret. The host's file changes too, because the next import would undo the change.
update() {
    file=$(host_file "$1")
    if [ -n "$file" ]; then
        file=$(readlink -f "$file")
        mode=$(stat -c %a "$file")
        put "$2" "$file" "$(stat -c %u:%g "$file")"
        chmod "$mode" "$file"
    fi
    store "$2" "$(path "$1")"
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

# Creates deploy/compose/secrets. After `git clean` or in a new clone, only the nodes still have the operator's files.
create_host_directory() {
    rm -rf "$host.partial"
    mkdir "$host.partial" || fail "cannot create deploy/compose/secrets; create it on the host"
    for node in $nodes; do
        find "/secrets/$node" -type f ! -name '*.partial' ! -path '*/.spare/*' -printf '%P\n' >"$work/files"
        while IFS= read -r file; do
            case " $SECRETS $certificates cluster.toml compose.toml " in *" $file "*) continue ;; esac
            directory='mount-shared'
            for other in $nodes; do
                [ -z "$(ls "/secrets/$other")" ] || cmp -s "/secrets/$node/$file" "/secrets/$other/$file" ||
                    directory=mount-$node
            done
            [ -e "$host.partial/$directory/$file" ] || echo "recovered deploy/compose/secrets/$directory/$file"
            put "/secrets/$node/$file" "$host.partial/$directory/$file"
        done <"$work/files"
    done
    # secrets.sh would generate a new value for an imported secret that is no longer on the host.
    for name in $SECRETS; do
        [ ! -e "$imported/$name" ] || mv -f "$imported/$name" "$generated/$name"
    done
    chown -R "$(stat -c %u:%g $clone)" "$host.partial"
    mv -T "$host.partial" "$host"
}

check_host_directory() {
    # The nodes hide this directory with a tmpfs, and Docker cannot create a mount point in their read-only mount.
    [ -e "$host" ] || [ -L "$host" ] || create_host_directory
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

# copies NAME: prints the paths of a secret in all volumes, except empty files and outdated values.
copies() {
    stored=$(path "$1")
    [ ! -s "$stored" ] || echo "$stored"
    for copy in /secrets/*/"$1" /secrets/*/.spare/"$1"; do
        [ -s "$copy" ] || continue
        # Node certificates from a previous CA are useless.
        issuer=${copy%/*}/cluster_ca
        case $1 in node*) [ ! -s "$issuer" ] || cmp -s "$issuer" "$(path cluster_ca)" || continue ;; esac
        if [ ! -s "$stored" ] || cmp -s "$stored" "$copy" || [ ! -e "$(marker "$1" "$copy")" ]; then echo "$copy"; fi
    done
}

volume_of() {
    relative=${1#"/secrets/"}
    echo "${relative%%/*}"
}

# report_conflict NAME COPY...
report_conflict() {
    echo "the copies of $1 differ:"
    shift
    for copy in "$@"; do
        printf '  %-10s %s lines, written %s\n' \
            "$(volume_of "$copy")" "$(grep -c '' "$copy")" "$(date -ur "$copy" '+%F %T UTC')"
    done
}

# reconcile NAME COPY...: stores the common or the preferred value, or records a conflict.
reconcile() {
    name=$1
    shift
    chosen=$1
    for copy in "$@"; do
        cmp -s "$1" "$copy" || chosen=
    done
    if [ -z "$chosen" ]; then
        for copy in "$@"; do
            [ "$(volume_of "$copy")" != "$preferred" ] || chosen=$copy
        done
        if [ -z "$chosen" ]; then
            report_conflict "$name" "$@" >>"$work/conflicts"
            return
        fi
    fi
    # secrets.sh renews certificates only if they count as imported.
    case $name in cluster_ca | node*) target=$imported/$name ;; *) target=$(path "$name") ;; esac
    if [ "$chosen" != "$target" ]; then
        store "$chosen" "$target"
        echo "adopted $name from $(volume_of "$chosen")"
    fi
    [ -n "$preferred" ] || return 0
    for copy in "$@"; do
        cmp -s "$chosen" "$copy" || put /dev/null "$(marker "$name" "$copy")"
    done
}

# Fills the store from the host and from the services' volumes.
collect_secrets() {
    ca=$(host_file cluster_ca)
    [ -z "$ca" ] || cmp -s "$ca" "$imported/cluster_ca" || rm -f "$imported"/node*
    for name in $SECRETS $certificates; do
        file=$(host_file "$name")
        if [ -n "$file" ]; then
            store "$file" "$imported/$name"
            rm -f "$generated/$name"
            continue
        fi
        found=$(copies "$name")
        if [ -n "$found" ]; then
            # shellcheck disable=SC2086 # The paths contain no spaces.
            reconcile "$name" $found
        elif [ "$name" != nightjar_passwords ]; then
            # Only the list of users can be empty on purpose.
            rm -f "$imported/$name" "$generated/$name"
        fi
    done
    [ -e "$work/conflicts" ] || return 0
    cat "$work/conflicts" >&2
    fail "the services keep their secrets; choose a source from the list, and run '$SELF adopt SOURCE'"
}

# Delivery begins only when all secrets exist. A secret that is missing after that has been lost.
check_nothing_is_lost() {
    [ -n "$(find /secrets/node* /secrets/mosquitto -type f)" ] || return 0
    lost=
    for name in $BROKER_SECRETS mosquitto_passwords; do
        has "$name" || lost="$lost $name"
    done
    has cluster_ca || has cluster_secret || lost="$lost cluster_secret"
    [ -z "$lost" ] ||
        fail "no copy is left of:$lost; put the files into deploy/compose/secrets, or run '$SELF regenerate'"
}

# Whether the image knows a setting.
supports() {
    [ -e "$work/settings" ] || nightjar config-docs >"$work/settings"
    grep -qF "$1" "$work/settings"
}

# Whether a generated file may have a setting. The previous release reads the same files during an upgrade.
may_generate() {
    supports "$1" && { [ ! -s $previous_settings ] || grep -qF "$1" $previous_settings; }
}

generate_secrets() {
    for name in nightjar_admin_token mosquitto_bridge_password grafana_password; do
        generate "$name" random_hex 24
    done
    # A new password would not match an existing password file.
    for broker in nightjar mosquitto; do
        has "${broker}_passwords" || generate "${broker}_client_password" random_hex 24
    done
    generate nightjar_passwords password_file client=nightjar_client_password
    generate mosquitto_passwords password_file client=mosquitto_client_password nightjar=mosquitto_bridge_password
    # A cluster that has certificates keeps them, so that its nodes can be upgraded one at a time.
    has cluster_ca || generate cluster_secret random_hex 32
    if has cluster_secret; then
        supports cluster.secret_file ||
            fail "the Nightjar image is too old for cluster.secret_file; run 'docker compose build'"
    else
        for node in $nodes; do
            { has "${node}_certificate" && has "${node}_key"; } || issue_certificate "$node"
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
    store "$work/tls/$1.key" "$imported/$1_key"
    store "$work/tls/$1.pem" "$imported/$1_certificate"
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
    # The configuration comes last, because it names the other files.
    { find . -type f ! -name '*.toml' && find . -type f -name '*.toml'; } | while IFS= read -r file; do
        case $file in ./.spare/*) owner= ;; *) owner=$2 ;; esac
        put "$file" "/secrets/$1/$file" "$owner"
    done
    cd "/secrets/$1"
    find . -type d -exec chmod 755 {} +
    find . -type f | while IFS= read -r file; do
        [ -e "$work/$1/$file" ] || rm -f "$file"
    done
)

# check_files NODE FILE...: if one of these staged files has changed, checks the configuration on standard input, which
# names them. A node that received an invalid file could not restart.
check_files() (
    volume=/secrets/$1
    cd "$work/$1"
    shift
    cat >../check.toml
    for file in "$@"; do
        ! cmp -s "$file" "$volume/$file" || continue
        problem=$(nightjar check-config --config ../check.toml 2>&1) ||
            fail "cannot use $(echo "$*" | sed 's/ / and /g'); the nodes keep their files until you correct" \
                "deploy/compose/secrets: ${problem#../check.toml*: }"
        break
    done
)

# cluster_settings NODE LINE...: prints the smallest configuration of a cluster node.
cluster_settings() {
    printf '%s\n' '[cluster]' 'listen = "127.0.0.1:7883"' "advertise = '$1:7883'" "nodes = ['$1:7883']"
    shift
    printf '%s\n' "$@"
}

# tls_listener NODE: prints the listener behind HAProxy's port 8883, if a certificate is staged for the node.
tls_listener() {
    pair=$work/$1/mqtts
    [ -n "${MQTTS_PORT:-}" ] || [ -e "$pair.crt" ] || return 0
    if [ ! -s "$pair.crt" ] || [ ! -s "$pair.key" ]; then
        fail "TLS needs mqtts.crt and mqtts.key in deploy/compose/secrets/mount-shared"
    fi
    check_files "$1" mqtts.crt mqtts.key <<'END'
[listeners.mqtts]
address = "127.0.0.1:8884"
certificate = "mqtts.crt"
key = "mqtts.key"
END
    cat <<'END'
[listeners.balanced-tls]
address = "0.0.0.0:8884"
proxy_protocol = true
trusted_proxies = ["${FRONT_SUBNET}", "${FORMER_FRONT_SUBNET:-127.0.0.1}"]
certificate = "/run/secrets/mqtts.crt"
key = "/run/secrets/mqtts.key"
END
}

# container_ranges SUBNET: prints ranges that cover an IPv4 subnet, except for its network address and its gateway.
container_ranges() {
    IFS=./ read -r a b c d prefix <<END
$1
END
    bits=1
    while [ "$bits" -lt $((32 - prefix)) ]; do
        start=$(((c << 8 | d) + (1 << bits)))
        echo "$a.$((b + (start >> 16))).$((start >> 8 & 255)).$((start & 255))/$((32 - bits))"
        bits=$((bits + 1))
    done
}

# HAProxy has no fixed address in its network. The gateway is not trusted, because connections to a node's published
# port come from there, and any user of the host could then choose the address in the audit log.
admin_proxies() {
    printf '%s\n' '[admin]' 'trusted_proxies = ['
    {
        container_ranges "$FRONT_SUBNET"
        [ "$FORMER_FRONT_SUBNET" = "$FRONT_SUBNET" ] || container_ranges "$FORMER_FRONT_SUBNET"
    } | sed 's/.*/    "&",/'
    echo ']'
}

stage_node() {
    mkdir "$work/$1"
    # The operator's own files, such as a server certificate or the password of another bridge.
    for extra in "$host/mount-shared" "$host/mount-$1"; do
        [ ! -d "$extra" ] || cp -RLf "$extra/." "$work/$1" ||
            fail "cannot copy deploy/compose/${extra#"$clone"/}; replace symlinks that leave deploy/compose with files"
    done
    # shellcheck disable=SC2086 # A list of names.
    stage "$1" $BROKER_SECRETS
    for spare in $SPARE_SECRETS; do
        ! has "$spare" || stage "$1/.spare" "$spare"
    done
    if has cluster_secret; then
        stage "$1" cluster_secret
        cluster_settings "$1" "secret_file = 'cluster_secret'" | check_files "$1" cluster_secret
        rm -f "$work/$1/cluster_ca" "$work/$1/$1_certificate" "$work/$1/$1_key"
        # nightjar.toml includes this file.
        printf '%s\n' '[cluster]' 'secret_file = "/run/secrets/cluster_secret"' \
            'ca = "none"' 'certificate = "none"' 'key = "none"' >"$work/$1/cluster.toml"
    else
        stage "$1" cluster_ca "$1_certificate" "$1_key"
        cluster_settings "$1" "ca = 'cluster_ca'" "certificate = '$1_certificate'" "key = '$1_key'" |
            check_files "$1" cluster_ca "$1_certificate" "$1_key"
    fi
    {
        # These are not in nightjar.toml, because an earlier release would reject that file.
        ! may_generate node.watch_config || printf '%s\n' '[node]' 'watch_config = true'
        ! may_generate admin.trusted_proxies || admin_proxies
        tls_listener "$1"
    } >"$work/$1/compose.toml"
}

deliver_secrets() {
    # Staging can fail, and must not leave the nodes with different files.
    for node in $nodes; do
        stage_node "$node"
    done
    for node in $nodes; do
        deliver "$node" 1883:1883
        # An existing .env may point SHARED_SECRETS and NODE_SECRETS to these paths.
        for link in shared node; do
            [ -e "/secrets/$node/$link" ] || ln -s . "/secrets/$node/$link"
        done
    done
    stage mosquitto mosquitto_passwords mosquitto_bridge_password
    deliver mosquitto 1883:1883
    stage grafana grafana_password
    deliver grafana 472:0
}

edit_passwords() {
    action=$1
    shift
    edited=$work/nightjar_passwords
    cp "$(path nightjar_passwords)" "$edited"
    status=0
    nightjar passwd "$action" "$edited" "$@" 2>"$work/messages" || status=$?
    # The nodes need no reload.
    sed -e '/^note: .*ctl reload/d' -e "s|$work/||g" "$work/messages" >&2
    [ "$status" -eq 0 ] || exit "$status"
    # An automatic reload rejects an empty file, which would leave the last user in effect.
    grep -q '[^[:space:]]' "$edited" || echo '# Nightjar users' >"$edited"
    update nightjar_passwords "$edited"
}

# find_account NAME: sets `accounts` to the password file that has the hash of a password, and `user` to its user.
find_account() {
    accounts=${1%%_*}_passwords
    case $1 in *_bridge_*) user=nightjar ;; *) user=client ;; esac
    grep -q "^$user:" "$(path "$accounts")"
}

# update_hash NAME: makes a broker accept this password instead of the previous one. A removed user stays removed.
update_hash() {
    find_account "$1" || return 0
    tr -d '\r' <"$(path "$1")" >"$work/password"
    ! nightjar passwd check --stdin "$(path "$accounts")" "$user" <"$work/password" >/dev/null 2>&1 || return 0
    if [ "$accounts" = nightjar_passwords ]; then
        edit_passwords change --stdin "$user" <"$work/password" >/dev/null
    else
        awk -F : -v user="$user" '$1 != user' "$(path "$accounts")" >"$work/new"
        password_file "$user=$1" >>"$work/new"
        update "$accounts" "$work/new"
    fi
    echo "the user $user of ${1%%_*} now has the password in $1"
}

# `passwd change` gives a client another password on purpose, so a client's hash follows only a changed secret. The
# nodes keep the previous value until the delivery, so an interrupted run does not lose the change.
update_hashes() {
    update_hash mosquitto_bridge_password
    for spare in /secrets/node*/.spare/*_client_password; do
        [ ! -s "$spare" ] || cmp -s "$spare" "$(path "${spare##*/}")" || update_hash "${spare##*/}"
    done
}

rotate_password() {
    find_account "$1" || fail "$accounts has no user named $user; add the user before you rotate $1"
    random_hex 24 >"$work/rotated"
    update "$1" "$work/rotated"
    update_hash "$1"
}

# rotate STEP: one step of "Rotate the secret" in docs/cluster.md. An interrupted rotation can restart at `add`, because
# every node uses one of the first two secrets.
rotate() {
    has cluster_secret || fail "this cluster uses node certificates, and has no secret to rotate"
    tr '\r' '\n' <"$(path cluster_secret)" | grep -Ev '^[[:space:]]*(#|$)' >"$work/current"
    case $1 in
        add) head -n 2 "$work/current" && random_hex 32 ;;
        promote) tail -n 1 "$work/current" && sed '$d' "$work/current" ;;
        finish) head -n 1 "$work/current" ;;
    esac >"$work/rotated"
    update cluster_secret "$work/rotated"
}

# Stores the output of `credentials --backup`, which it reads from standard input.
restore() {
    mkdir "$work/backup"
    tar -C "$work/backup" --no-same-owner -xf -
    for file in "$work"/backup/*/*; do
        for existing in $(copies "${file##*/}"); do
            cmp -s "$file" "$existing" ||
                fail "this deployment has a different ${file##*/}; a restore needs new volumes"
        done
    done
    for file in "$work"/backup/*/*; do
        store "$file" "/secrets/store/${file#"$work/backup/"}"
    done
}

preferred=
case "$#:$*" in
    0: | 1:regenerate | 1:restore | "2:rotate add" | "2:rotate promote" | "2:rotate finish" | "$#:passwd "*) ;;
    "2:rotate "*)
        echo "$PASSWORDS" | tr ' ' '\n' | grep -qxF -e "$2" || fail "cannot rotate $2; expected one of: $PASSWORDS"
        ;;
    "2:adopt "*)
        [ -d "/secrets/$2" ] || fail "there is no source named $2; expected one of: $(cd /secrets && echo *)"
        preferred=$2
        ;;
    *)
        fail "expected no arguments, 'passwd add|change|remove|check|list ...', 'rotate NAME', 'adopt SOURCE'" \
            "or 'regenerate'"
        ;;
esac
command=${1:-}
[ $# -eq 0 ] || shift

# Two concurrent runs could otherwise deliver different secrets.
exec 9>/secrets/store/lock
flock 9
mkdir -p "$generated" "$imported"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Each node has a volume mounted here.
nodes=$(cd /secrets && echo node*)
certificates=cluster_ca$(for node in $nodes; do printf ' %s' "${node}_key" "${node}_certificate"; done)

check_host_directory
if [ "$command" = restore ]; then
    restore
    exit
fi
collect_secrets
[ "$command" = regenerate ] || check_nothing_is_lost
generate_secrets
update_hashes
case $command:${1:-} in
    passwd:*) edit_passwords "$@" ;;
    rotate:*_password) rotate_password "$1" ;;
    rotate:*) rotate "$1" ;;
esac
deliver_secrets
[ -n "$command" ] || echo "secrets are ready; to print the credentials, run: docker compose run --rm credentials"
