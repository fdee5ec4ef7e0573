#!/usr/bin/env bash
# Installs a tool from crates.io unless it is present: tests/install-tool.sh nextest|deny|semver-checks|mdbook
set -euo pipefail

crate=cargo-${1:-}
tool=("${CARGO:-cargo}" "${1:-}")
case "${1:-}" in
    nextest) version=0.9.143 ;;
    deny) version=0.22.3 ;;
    semver-checks) version=0.51.0 ;;
    mdbook) version=0.5.2 crate=mdbook tool=(mdbook) ;;
    *)
        echo "usage: $0 nextest|deny|semver-checks|mdbook" >&2
        exit 2
        ;;
esac

if ! "${tool[@]}" --version >/dev/null 2>&1; then
    echo "installing $crate $version, which takes a few minutes"
    # An optimised build would take longer than it saves.
    CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_INCREMENTAL=0 \
        env -u CARGO_TARGET_DIR "${CARGO:-cargo}" install --quiet --locked --debug "$crate@$version"
fi
