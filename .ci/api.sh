#!/usr/bin/env bash
# Compares the public Rust API of every crate with the last release. Fails unless the breaks are exactly those listed in
# api-breaks.txt.
set -euo pipefail
cd "$(dirname "$0")/.."

release=99f6467eada8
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
mkdir -p "$target/$release"
git archive "$release" | tar -x -C "$target/$release"
describe "$target/$release" "$work/old"
describe . "$work/new"

for old in "$work"/old/nightjar*.json; do
    crate=$(basename "$old" .json)
    "$cargo" semver-checks --baseline-rustdoc "$old" --current-rustdoc "$work/new/$crate.json" --release-type minor \
        --color never >"$work/report" 2>"$work/log" || grep -q '^--- failure ' "$work/report" || {
        cat "$work/log" >&2
        exit 1
    }
    cat "$work/report" >>"$work/reports"
    # One line for each break: the crate, the lint and the item, without the item's location.
    awk -v crate="$crate" '
        /^--- / { lint = $2 == "failure" ? $3 : ""; next }
        /^Failed in:/ { is_list = 1; next }
        !/^  / { is_list = 0 }
        is_list && lint { sub(/^ +/, ""); sub(/,? (previously )?(in|at) (file )?[^ ]*\.rs:[0-9]+.*/, ""); print crate, lint, $0 }
    ' "$work/report" >>"$work/breaks"
done
if ! diff -u <(grep -v '^#' .ci/api-breaks.txt | LC_ALL=C sort) <(LC_ALL=C sort -u "$work/breaks") >"$work/difference"; then
    cat "$work/reports" "$work/difference"
    echo "the breaks of the public API since $release differ from those in .ci/api-breaks.txt" >&2
    exit 1
fi
echo "the public API has no unlisted breaks since $release"
