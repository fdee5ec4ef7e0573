#!/usr/bin/env bash
# Compares the public Rust API of every crate with the last release, and fails on any break.
set -euo pipefail
cd "$(dirname "$0")/.."

release=2998c380afd4
cargo=${CARGO:-cargo}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}/api")
tests/install-tool.sh semver-checks
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Writes the API of the workspace in $1 to the directory $2, as JSON. By itself, cargo-semver-checks would build the
# dependencies of each crate separately.
describe() {
    rm -rf "$target/doc"
    RUSTC_BOOTSTRAP=1 \
        RUSTDOCFLAGS="-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow" \
        "$cargo" doc --quiet --locked --manifest-path "$1/Cargo.toml" --target-dir "$target" --no-deps --lib \
        --workspace --exclude nightjar-test-support --exclude nightjar-bench
    mv "$target/doc" "$2"
}
# The JSON format depends on the toolchain.
released=$target/$release-$("$cargo" --version | cksum | cut -d ' ' -f 1)
if [ ! -d "$released" ]; then
    mkdir "$work/release"
    # Cargo cannot tell the two workspaces apart, and compares only file times.
    git archive "$release" | tar -x --touch -C "$work/release"
    describe "$work/release" "$work/old"
    "$cargo" clean --quiet --workspace --target-dir "$target"
    mv "$work/old" "$released"
fi
describe . "$work/new"

status=0
for old in "$released"/nightjar*.json; do
    if ! "$cargo" semver-checks --baseline-rustdoc "$old" --current-rustdoc "$work/new/${old##*/}" \
        --release-type minor --color never >"$work/report" 2>&1; then
        cat "$work/report" >&2
        status=1
    fi
done
python3 .ci/api_signatures.py "$released" "$work/new" || status=1
if [ "$status" != 0 ]; then
    echo "the public API is not compatible with $release: see docs/dev/rust-api.md" >&2
    exit 1
fi
echo "the public API is compatible with $release"
