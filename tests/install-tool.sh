#!/usr/bin/env bash
# Installs a tool unless it is present: nextest, deny, semver-checks or mdbook from crates.io, and helm, actionlint or
# kubernetes from conda-forge into target/tools. If micromamba is available, nextest also comes from conda-forge.
set -euo pipefail

# from_conda_forge NAME "PROGRAM..." PACKAGE...
from_conda_forge() {
    local prefix program
    prefix=$(cd "$(dirname "$0")/.." && pwd)/target/tools/$1
    for program in $2; do
        if PATH="$PATH:$prefix/bin" command -v "$program" >/dev/null; then continue; fi
        if ! command -v micromamba >/dev/null; then
            echo "$program is missing: install it, or install micromamba and run this command again" >&2
            exit 1
        fi
        echo "installing ${*:3}"
        micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${@:3}" || exit 1
        break
    done
    exit 0
}

crate=cargo-${1:-}
tool=("${CARGO:-cargo}" "${1:-}")
case "${1:-}" in
    nextest)
        # Compiling it takes longer than running the core tests.
        if command -v micromamba >/dev/null && (from_conda_forge nextest cargo-nextest cargo-nextest=0.9.132); then
            exit 0
        fi
        version=0.9.143
        ;;
    deny) version=0.22.3 ;;
    semver-checks) version=0.51.0 ;;
    mdbook) version=0.5.2 crate=mdbook tool=(mdbook) ;;
    helm) from_conda_forge helm helm kubernetes-helm=4.2.0 ;;
    actionlint) from_conda_forge actionlint actionlint actionlint=1.7.12 ;;
    kubernetes)
        from_conda_forge kubernetes "etcd kube-apiserver kube-controller-manager kubectl" \
            etcd=3.4.16 kubernetes-server=1.34.3 kubernetes-client=1.34.3
        ;;
    *)
        echo "usage: $0 nextest|deny|semver-checks|mdbook|helm|actionlint|kubernetes" >&2
        exit 2
        ;;
esac

if ! "${tool[@]}" --version >/dev/null 2>&1; then
    echo "installing $crate $version, which takes a few minutes"
    # An optimised build would take longer than it saves.
    CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_INCREMENTAL=0 \
        env -u CARGO_TARGET_DIR "${CARGO:-cargo}" install --quiet --locked --debug "$crate@$version"
fi
