#!/usr/bin/env bash
# Builds what a release consists of, in target/package: an archive and a Debian package, each with its checksum.
#
#   deploy/package.sh [ARCH...]     amd64, arm64; this machine's if none is named
#                                   amd64-static, arm64-static, armv7-static: an archive with a static musl binary
#
# To try the packaging, PROFILE=release packs a build that takes less time, and PROGRAM=FILE one that is there. Another
# architecture needs its cross compiler and Rust's standard library for it (docs/dev/releasing.md). Static
# builds install their own tools.
set -euo pipefail
cd "$(dirname "$0")/.."

profile=${PROFILE:-dist}
features=post-quantum,jemalloc
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
here=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
out=$PWD/target/package
# Archives and packages of the same commit are the same to the last byte.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

check_rust_target() {
    ls "$(rustc --print target-libdir --target "$1")"/libstd-* >/dev/null 2>&1 && return
    echo "the Rust toolchain does not support $1: run rustup target add $1" >&2
    return 1
}

build() {
    case $1 in
        amd64) triple=x86_64-linux-gnu target=x86_64-unknown-linux-gnu ;;
        arm64) triple=aarch64-linux-gnu target=aarch64-unknown-linux-gnu ;;
        amd64-static) target=x86_64-unknown-linux-musl ;;
        arm64-static) target=aarch64-unknown-linux-musl ;;
        armv7-static) target=armv7-unknown-linux-musleabihf ;;
        *) echo "unknown architecture $1: expected amd64, arm64, amd64-static, arm64-static or armv7-static" >&2 && return 2 ;;
    esac
    if [[ $1 = *-static ]]; then
        build_static "$1"
        return
    fi
    check_rust_target "$target"
    tools= run= cross=()
    if [ "$1" != "$here" ]; then
        cross=(--target "$target")
        tools=$triple-
        # Man pages and completions come from the program itself.
        run="deploy/emulate.sh $triple"
        linker=CARGO_TARGET_$(echo "$target" | tr a-z- A-Z_)_LINKER
        export "$linker=${tools}gcc"
    fi
    objcopy=("${tools}objcopy")
    binary=${PROGRAM:-}
    [ -z "$binary" ] || return 0
    cargo build --locked --profile "$profile" --features "$features" --bin nightjar "${cross[@]}"
    binary=${CARGO_TARGET_DIR:-target}/${cross[1]:+$target/}$profile/nightjar
}

build_static() {
    # The objcopy that comes with Rust handles every architecture.
    objcopy=(env "LD_LIBRARY_PATH=$(rustc --print sysroot)/lib" "$(rustc --print target-libdir)/../bin/rust-objcopy")
    "${objcopy[@]}" --version >/dev/null 2>&1 || objcopy=(llvm-objcopy)
    if ! "${objcopy[@]}" --version >/dev/null 2>&1; then
        echo "neither rust-objcopy nor llvm-objcopy is installed: install Rust with rustup, or install LLVM" >&2
        return 1
    fi
    run=
    if [ "$1" != "$here-static" ]; then
        deploy/emulate.sh --install "$target"
        run="deploy/emulate.sh $target"
    fi
    binary=${PROGRAM:-}
    [ -z "$binary" ] || return 0
    deploy/cross.sh "$target" build --locked --profile "$profile" --features "$features" --bin nightjar
    binary=${CARGO_TARGET_DIR:-target}/$target/$profile/nightjar
}

# Everything that belongs to a release, in the folder $1.
stage() {
    rm -rf "$1"
    mkdir -p "$1/man" "$1/completions" "$1/docs/dev"
    # The symbols lie beside the packages: a debugger finds them by the link that stays.
    "${objcopy[@]}" --only-keep-debug "$binary" "$out/$name.debug"
    "${objcopy[@]}" --strip-all --add-gnu-debuglink="$out/$name.debug" "$binary" "$1/nightjar"
    $run "$1/nightjar" man "$1/man"
    for shell in bash zsh fish; do $run "$1/nightjar" completions "$shell" >"$1/completions/nightjar.$shell"; done
    cp README.md CHANGELOG.md LICENSE-APACHE LICENSE-MIT deploy/nightjar.toml deploy/nightjar.service "$1"
    cp docs/*.md "$1/docs"
    cp docs/dev/*.md "$1/docs/dev"
    deploy/sbom.py "$target" "$features" >"$1/nightjar.cdx.json"
}

archive() {
    tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
        -C "$out" -czf "$out/$name.tar.gz" "$name"
}

# The folder $1 as a Debian package for the architecture $2.
debian() {
    root=$out/deb-$2
    rm -rf "$root"
    doc=$root/usr/share/doc/nightjar
    install -D -m 755 "$1/nightjar" "$root/usr/bin/nightjar"
    install -D -m 640 deploy/debian/nightjar.toml "$root/etc/nightjar/nightjar.toml"
    install -D -m 644 deploy/nightjar.service "$root/lib/systemd/system/nightjar.service"
    install -D -m 644 "$1/completions/nightjar.bash" "$root/usr/share/bash-completion/completions/nightjar"
    install -D -m 644 "$1/completions/nightjar.zsh" "$root/usr/share/zsh/vendor-completions/_nightjar"
    install -D -m 644 "$1/completions/nightjar.fish" "$root/usr/share/fish/vendor_completions.d/nightjar.fish"
    mkdir -p "$root/usr/share/man/man1" "$doc/docs/dev"
    for page in "$1"/man/*; do gzip -9n <"$page" >"$root/usr/share/man/man1/$(basename "$page").gz"; done
    install -m 644 README.md deploy/nightjar.toml "$1/nightjar.cdx.json" "$doc"
    install -m 644 docs/*.md "$doc/docs"
    install -m 644 docs/dev/*.md "$doc/docs/dev"
    cat LICENSE-MIT LICENSE-APACHE >"$doc/copyright"
    gzip -9n <CHANGELOG.md >"$doc/changelog.gz"
    # The newest version of the C library that the program asks for.
    libc=$("${tools}objdump" -T "$binary" | sed -n 's/.*GLIBC_\([0-9.]*\).*/\1/p' | sort -V | tail -n 1)
    mkdir "$root/DEBIAN"
    cat >"$root/DEBIAN/control" <<END
Package: nightjar
Version: $version-1
Architecture: $2
Maintainer: Nightjar <maintainers@nightjar.invalid>
Section: net
Priority: optional
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f 1)
Depends: libc6 (>= $libc), libgcc-s1, adduser
Description: MQTT broker with durable acknowledgements
 A persistent MQTT broker (3.1, 3.1.1 and 5 over TCP, TLS, WebSocket and Unix sockets). Acknowledged
 messages survive a crash, a power failure and, in a cluster, the loss of a node.
END
    echo /etc/nightjar/nightjar.toml >"$root/DEBIAN/conffiles"
    install -m 755 deploy/debian/postinst deploy/debian/prerm deploy/debian/postrm "$root/DEBIAN"
    find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --build --root-owner-group "$root" "$out/nightjar_$version-1_$2.deb" >/dev/null
    rm -rf "$root"
}

mkdir -p "$out"
for arch in "${@:-$here}"; do
    build "$arch"
    name=nightjar-$version-linux-$arch
    stage "$out/$name"
    archive
    if [[ $arch != *-static ]] && command -v dpkg-deb >/dev/null; then debian "$out/$name" "$arch"; fi
done
shopt -s nullglob
(cd "$out" && sha256sum ./*.tar.gz ./*.deb | sed 's| \./| |' | tee SHA256SUMS)
