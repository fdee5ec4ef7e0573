#!/usr/bin/env bash
# Builds a static archive and tests it, under QEMU if it is for another processor.
#
#   tests/package/static.sh [armv7|arm64|amd64]       the default is armv7
#
# The static and the native binary take turns on one data directory. Each is killed after it has acknowledged messages,
# and the next one must deliver them. NIGHTJAR_BIN names the native binary; otherwise it is built. PROFILE=quick shortens
# the static build. Needs the mosquitto clients (tests/setup.sh).
set -euo pipefail
cd "$(dirname "$0")/../.."

arch=${1:-armv7}
case $arch in
    armv7) emulator=(deploy/emulate.sh armv7-unknown-linux-musleabihf) ;;
    arm64) emulator=(deploy/emulate.sh aarch64-unknown-linux-musl) ;;
    amd64) emulator=(deploy/emulate.sh x86_64-unknown-linux-musl) ;;
    *) echo "usage: $0 [armv7|arm64|amd64]" >&2 && exit 2 ;;
esac
case $arch-$(uname -m) in amd64-x86_64 | arm64-aarch64) emulator=() ;; esac

work=$(mktemp -d)
broker=
clean_up() {
    local status=$?
    [ -z "$broker" ] || kill -9 "$broker" 2>/dev/null || true
    [ "$status" = 0 ] || [ ! -e "$work/log" ] || cat "$work/log"
    rm -rf "$work"
}
trap clean_up EXIT

fail() {
    echo "$1" >&2
    exit 1
}

# Sets `program` to the command line of the static or the native binary.
use() {
    if [ "$1" = static ]; then program=("${emulator[@]}" "$unpacked/nightjar"); else program=("$native"); fi
}

start() {
    "${program[@]}" serve --data "$work/data" --listen 127.0.0.1:0 --set admin.address=off >"$work/log" 2>&1 &
    broker=$!
    local deadline=$((SECONDS + 300))
    until "$native" health --data "$work/data" >/dev/null 2>&1 && grep -q ' listening .*127.0.0.1:' "$work/log"; do
        kill -0 "$broker" 2>/dev/null || fail "the broker exited"
        [ "$SECONDS" -lt "$deadline" ] || fail "the broker did not start"
        sleep 0.2
    done
    server=(-h 127.0.0.1 -p "$(sed -n 's/.* listening .*127\.0\.0\.1:\([0-9]*\).*/\1/p' "$work/log" | head -n 1)" -q 1)
}

crash() {
    kill -9 "$broker"
    wait "$broker" 2>/dev/null || true
    broker=
}

messages() {
    seq -f "$1 %0999g" "$2" "$3"
}

# Half of the messages reach the database, because a backup forces a checkpoint. The others are only in the journal.
publish() {
    mosquitto_sub "${server[@]}" -i "reader-$1" -c -t "queued/$1" -E
    messages "$1" 1 100 | mosquitto_pub "${server[@]}" -t "queued/$1" -l
    "${program[@]}" ctl --data "$work/data" backup - >"$work/backup-$1" 2>>"$work/log"
    messages "$1" 101 200 | mosquitto_pub "${server[@]}" -t "queued/$1" -l
    mosquitto_pub "${server[@]}" -t "retained/$1" -r -m "$1"
}

expect() {
    mosquitto_sub "${server[@]}" -i "reader-$1" -c -t "queued/$1" -C 200 -W 120 | cmp - <(messages "$1" 1 200)
    [ "$(mosquitto_sub "${server[@]}" -t "retained/$1" -C 1 -W 60)" = "$1" ] || fail "the retained message is missing"
}

native=${NIGHTJAR_BIN:-${CARGO_TARGET_DIR:-target}/debug/nightjar}
[ -n "${NIGHTJAR_BIN:-}" ] || "${CARGO:-cargo}" build --workspace --bins
deploy/package.sh "$arch-static"
name=nightjar-$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)-linux-$arch-static
tar -C "$work" -xzf "target/package/$name.tar.gz"
unpacked=$work/$name
tests/package/sbom.sh "$unpacked/nightjar.cdx.json"
headers=$(readelf --program-headers --dynamic "$unpacked/nightjar")
[[ $headers != *INTERP* && $headers != *NEEDED* ]] || fail "the binary is not static"

use static
start
for turn in static-to-static static-to-native native-to-static; do
    publish "$turn"
    crash
    use "${turn##*-}"
    start
    expect "$turn"
    "${program[@]}" store export --backup - <"$work/backup-$turn" >"$work/export"
    [ "$(grep -c "\"$turn 0" "$work/export")" = 100 ] || fail "the export of the backup is incomplete"
    echo "$arch, $turn: all messages survived kill -9, and the backup is readable"
done
kill "$broker"
wait "$broker"
broker=
