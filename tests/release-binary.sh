#!/usr/bin/env bash
# Prints the path of the binary of the release at commit $1, by default the previous release. The binary is built from
# the history once, unless NIGHTJAR_OLD_BIN names it.
set -euo pipefail

if [ -n "${NIGHTJAR_OLD_BIN:-}" ]; then
    exec realpath -e "$NIGHTJAR_OLD_BIN"
fi
cd "$(dirname "$0")/.."
commit=${1:-c610e0aa}
directory=$(realpath -m "${CARGO_TARGET_DIR:-target}/releases/$commit")
if [ ! -x "$directory/nightjar" ]; then
    mkdir -p "$directory/source"
    git archive "$commit" | tar -x -C "$directory/source"
    NIGHTJAR_COMMIT=$commit CARGO_INCREMENTAL=0 "${CARGO:-cargo}" build --locked --bin nightjar \
        --manifest-path "$directory/source/Cargo.toml" --target-dir "$directory/target" >&2
    mv "$directory/target/debug/nightjar" "$directory/nightjar"
    rm -rf "$directory/source" "$directory/target"
fi
echo "$directory/nightjar"
