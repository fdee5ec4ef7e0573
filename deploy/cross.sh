#!/usr/bin/env bash
# Runs a Cargo command for a musl or macOS target, with Zig as the C compiler and linker.
#
#   deploy/cross.sh TARGET COMMAND [ARGUMENT...]      COMMAND is check, clippy or build
#
# Zig and cargo-zigbuild are installed from PyPI. The Rust toolchain on PATH is used if it has the target
# (rustup target add TARGET). Otherwise micromamba installs one from conda-forge. Tools go to ~/.cache/nightjar/cross.
set -euo pipefail
cd "$(dirname "$0")/.."

zig_version=0.17.1
zigbuild_version=0.25.1
rust_version=1.100
tools=${XDG_CACHE_HOME:-$HOME/.cache}/nightjar/cross

if [ $# -lt 2 ]; then
    echo "usage: $0 TARGET check|clippy|build [ARGUMENT...]" >&2
    exit 2
fi
target=$1 command=$2
shift 2

has_target() {
    compgen -G "$(rustc --print target-libdir --target "$target")/libstd-*" >/dev/null
}

# The `installed` files keep an interrupted installation from being taken for a complete one.
use_zig() {
    local prefix=$tools/zig-$zig_version-$zigbuild_version
    if [ ! -e "$prefix/installed" ]; then
        echo "installing Zig and cargo-zigbuild in $prefix" >&2
        tests/require.sh python
        python3 -m venv --clear "$prefix"
        "$prefix/bin/pip" install --quiet --disable-pip-version-check \
            "ziglang==$zig_version" "cargo-zigbuild==$zigbuild_version" >&2
        touch "$prefix/installed"
    fi
    PATH=$prefix/bin:$PATH
}

use_conda_rust() {
    local prefix=$tools/rust-$rust_version
    if [ ! -e "$prefix/installed" ]; then
        if ! command -v micromamba >/dev/null; then
            echo "the Rust toolchain does not have $target: run rustup target add $target, or install micromamba" >&2
            exit 1
        fi
        echo "installing Rust $rust_version in $prefix" >&2
        rm -rf "$prefix"
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
            "rust=$rust_version" "rust-src=$rust_version" "rust-std-aarch64-apple-darwin=$rust_version" >&2 || {
            echo "cannot install Rust $rust_version from conda-forge: run rustup target add $target" >&2
            exit 1
        }
        touch "$prefix/installed"
    fi
    PATH=$prefix/bin:$PATH
}

use_zig
has_target || use_conda_rust
if has_target; then
    exec cargo-zigbuild "${command/#build/zigbuild}" --target "$target" "$@"
fi
# conda-forge has no standard library for musl, so it is built from source. Zig supplies musl and its start files.
export RUSTC_BOOTSTRAP=1
if [ "$command" = build ]; then
    exec cargo-zigbuild rustc -Zbuild-std=std,panic_unwind --target "$target" "$@" -- -C link-self-contained=no
fi
exec cargo-zigbuild "$command" -Zbuild-std=std,panic_unwind --target "$target" "$@"
