#!/usr/bin/env bash
# Installs Nightjar in every way that docs/install.md names, each time sends a message, and looks whether anything is left.
#
#   tests/package/run.sh [source|archive|deb|container|arm64|git]...     all of them if none is named
#
# PROFILE=release builds the packages quickly, PROGRAM=FILE not at all. `deb` needs root and a machine that it may install on.
# `container` needs root for machines of its own with systemd; DEBIAN=FOLDER keeps their files for the next run. `arm64` needs
# Debian's cross compiler, qemu-user, and Rust's standard library for ARM64. The container image has a test of its own
# (`make test-containers`).
set -euo pipefail
cd "$(dirname "$0")/../.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
packages=$PWD/target/package
work=$(mktemp -d)
broker=
clean_up() {
    [ -z "$broker" ] || kill "$broker" 2>/dev/null || true
    rm -rf "$work"
}
trap clean_up EXIT

# Starts the broker by the command line given, and sends a message through it.
sends_a_message() {
    port=$((20000 + RANDOM % 10000))
    "$@" --listen "127.0.0.1:$port" --set admin.address=off >"$work/log" 2>&1 &
    broker=$!
    for _ in $(seq 300); do
        mosquitto_pub -p "$port" -q 1 -r -t hello -m "by $1" 2>/dev/null && break
        kill -0 "$broker" 2>/dev/null || { cat "$work/log"; return 1; }
        sleep 0.1
    done
    [ "$(mosquitto_sub -p "$port" -t hello -C 1 -W 10)" = "by $1" ]
    kill "$broker"
    wait "$broker"
    broker=
}

unpack() {
    (cd "$packages" && sha256sum --check --quiet SHA256SUMS)
    tar -C "$work" -xzf "$packages/nightjar-$version-linux-$1.tar.gz"
    folder=$work/nightjar-$version-linux-$1
    for file in nightjar.toml nightjar.service man/nightjar.1 completions/nightjar.bash docs/install.md docs/dev/storage.md; do
        test -s "$folder/$file"
    done
    tests/package/sbom.sh "$folder/nightjar.cdx.json"
}

# A newer compiler on the build host must not add requirements to the binary $1.
runs_on_debian_12() {
    libraries=$(objdump -p "$1" | awk '$1 ~ /^(NEEDED|RPATH|RUNPATH)$/ { print $2 }')
    ! grep -vE '^(libc|libm|libgcc_s|ld-linux[-a-z0-9]*)\.so' <<<"$libraries" ||
        { echo "the program needs these libraries or directories, which Debian 12 may lack"; return 1; }
    for newest in GLIBC_2.36 GCC_12.0.0; do
        needed=$({ objdump -T "$1" | grep -oE "${newest%_*}_[0-9.]+"; echo "$newest"; } | sort -V | tail -n 1)
        [ "$needed" = "$newest" ] || { echo "the program needs $needed, but Debian 12 has $newest"; return 1; }
    done
    for directory in "$(rustc --print sysroot)" "$(dirname "$(realpath "$(cc -print-libgcc-file-name)")")"; do
        ! grep -qF "$directory/" "$1" || { echo "the program names the compiler's directory $directory"; return 1; }
    done
}

try_archive() {
    deploy/package.sh amd64
    unpack amd64
    size=$(stat -c %s "$folder/nightjar")
    [ "$size" -lt 50000000 ] || { echo "the program has $size bytes, more than 50 MB"; return 1; }
    runs_on_debian_12 "$folder/nightjar"
    sends_a_message "$folder/nightjar" serve --data "$work/data"
}

try_arm64() {
    deploy/package.sh arm64
    unpack arm64
    sends_a_message deploy/emulate.sh aarch64-linux-gnu "$folder/nightjar" serve --data "$work/data-arm64"
    dpkg-deb --info "$packages/nightjar_$version-1_arm64.deb" | grep -q 'Architecture: arm64'
}

# The first command of the README, with nothing built yet.
try_source() {
    read -r -a run < <(grep -m 1 '^cargo run' README.md)
    CARGO_TARGET_DIR=$work/source "${run[@]}" --quiet -- --version
    CARGO_TARGET_DIR=$work/source sends_a_message "${run[@]}" -- --data "$work/data-source"
}

try_git() {
    { read -r -a install && read -r program; } < <(sed -n '/^\$ cargo install /,+1s/^\$ //p' "docs/install.md")
    "${install[@]/#https:*/file://$PWD}" --quiet --root "$work/git"
    sends_a_message "$work/git/bin/$program" --data "$work/data-git"
}

try_deb() {
    deploy/package.sh amd64
    policy=/usr/sbin/policy-rc.d
    made_policy=
    if [ ! -e "$policy" ]; then
        printf '#!/bin/sh\nexit 101\n' >"$policy"
        chmod 755 "$policy"
        made_policy=1
    fi
    apt-get install -y -qq "$packages/nightjar_$version-1_amd64.deb" >/dev/null
    nightjar check-config --config /etc/nightjar/nightjar.toml
    [ "$(stat -c '%U %a' /var/lib/nightjar)" = "nightjar 700" ]
    test -s /usr/share/man/man1/nightjar.1.gz
    tests/package/sbom.sh /usr/share/doc/nightjar/nightjar.cdx.json
    if command -v systemd-analyze >/dev/null; then
        systemd-analyze verify /lib/systemd/system/nightjar.service 2>&1 | grep -i 'nightjar.service' && return 1
    fi
    # What the unit starts, as the user that it starts it as.
    sends_a_message setpriv --reuid nightjar --regid nightjar --init-groups \
        nightjar serve --config /etc/nightjar/nightjar.toml
    # A user, made by root, whom the broker's own user can read.
    echo secret | nightjar passwd add --stdin /etc/nightjar/passwords ann
    port=$((20000 + RANDOM % 10000))
    setpriv --reuid nightjar --regid nightjar --init-groups nightjar serve --config /etc/nightjar/nightjar.toml \
        --listen "127.0.0.1:$port" --set auth.password_file=/etc/nightjar/passwords --set admin.address=off 2>"$work/log" &
    broker=$!
    arrived=
    for _ in $(seq 100); do
        mosquitto_pub -p "$port" -u ann -P secret -q 1 -t hello -m x 2>/dev/null && arrived=1 && break
        sleep 0.1
    done
    kill "$broker" && wait "$broker"
    broker=
    [ -n "$arrived" ] || { cat "$work/log"; return 1; }
    # An upgrade keeps what was changed.
    echo '# mine' >>/etc/nightjar/nightjar.toml
    apt-get install -y -qq --reinstall "$packages/nightjar_$version-1_amd64.deb" >/dev/null
    grep -q '# mine' /etc/nightjar/nightjar.toml
    apt-get remove -y -qq nightjar >/dev/null
    test -e /etc/nightjar/nightjar.toml
    test -d /var/lib/nightjar
    test ! -e /usr/bin/nightjar
    apt-get purge -y -qq nightjar >/dev/null
    left=$(ls -d /etc/nightjar* /var/lib/nightjar* /usr/bin/nightjar* /usr/share/doc/nightjar* \
        /lib/systemd/system/nightjar.service 2>/dev/null || true)
    [ -z "$left" ] || { echo "left behind: $left"; return 1; }
    [ -z "$made_policy" ] || rm -f "$policy"
}

# A bare Debian, as a stranger has it, with the recipes of the manual.
try_container() {
    [ -e "$packages/nightjar_$version-1_amd64.deb" ] || deploy/package.sh amd64
    command -v debootstrap >/dev/null && command -v systemd-nspawn >/dev/null && command -v ip >/dev/null ||
        apt-get install -y -qq debootstrap systemd-container iproute2 >/dev/null
    root=${DEBIAN:-$work/debian}
    if [ ! -e "$root/usr/sbin/haproxy" ]; then
        debootstrap --variant=minbase --include=adduser,systemd,systemd-sysv,dbus,sudo,iproute2,procps,openssl bookworm "$root" >/dev/null
        printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
        chmod 755 "$root/usr/sbin/policy-rc.d"
        chroot "$root" apt-get install -y -qq --no-install-recommends mosquitto haproxy >/dev/null 2>&1
        rm "$root/usr/sbin/policy-rc.d"
    fi
    python3 -B tests/package/manual.py "$root" "$packages/nightjar_$version-1_amd64.deb"
}

for way in "${@:-source archive deb container arm64 git}"; do
    for one in $way; do
        begun=$SECONDS
        "try_$one"
        echo "$one: installed, and a message arrived ($((SECONDS - begun)) s)"
    done
done
