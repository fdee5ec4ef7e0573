#!/usr/bin/env bash
# Installs a tool unless it is present: nextest, deny or mdbook from crates.io, and helm, actionlint or kubernetes from
# conda-forge into target/tools. If micromamba is available, nextest also comes from conda-forge. paho and ruff come from
# PyPI, each into a virtual environment in target. A copy in target is replaced when its version here changes.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)

# is_installed PREFIX DESCRIPTION
# The file is written last, so an interrupted installation does not count.
is_installed() { grep -qsxF "$2" "$1/installed"; }

# from_conda_forge NAME "PROGRAM..." PACKAGE...
from_conda_forge() {
    local prefix=$root/target/tools/$1 program
    if is_installed "$prefix" "${*:3}"; then exit 0; fi
    for program in $2; do
        if command -v "$program" >/dev/null; then continue; fi
        if ! command -v micromamba >/dev/null; then
            echo "$program is missing: install it, or install micromamba and run this command again" >&2
            exit 1
        fi
        echo "installing ${*:3}"
        rm -rf "$prefix"
        micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${@:3}" || exit 1
        echo "${*:3}" >"$prefix/installed"
        break
    done
    exit 0
}

# from_pypi NAME PACKAGE
from_pypi() {
    local prefix=$root/target/$1 description
    "$root/tests/require.sh" python
    description="$2 for $(python3 --version)"
    if is_installed "$prefix" "$description"; then exit 0; fi
    echo "installing $2"
    python3 -m venv --clear "$prefix"
    "$prefix/bin/python" -m pip install --quiet --disable-pip-version-check "$2"
    echo "$description" >"$prefix/installed"
    exit 0
}

crate=cargo-${1:-}
tool=("${CARGO:-cargo}" "${1:-}")
case "${1:-}" in
    nextest)
        # Compiling it takes longer than running the core tests, so conda-forge's older release is preferred.
        if command -v micromamba >/dev/null && (from_conda_forge nextest cargo-nextest cargo-nextest=0.9.132); then
            exit 0
        fi
        version=0.9.154
        ;;
    deny) version=0.22.3 ;;
    mdbook) version=0.5.4 crate=mdbook tool=(mdbook) ;;
    helm) from_conda_forge helm helm kubernetes-helm=4.2.0 ;;
    actionlint) from_conda_forge actionlint actionlint actionlint=1.7.12 ;;
    kubernetes)
        from_conda_forge kubernetes "etcd kube-apiserver kube-controller-manager kubectl" \
            etcd=3.4.16 kubernetes-server=1.34.3 kubernetes-client=1.34.3
        ;;
    paho) from_pypi paho paho-mqtt==2.2.0 ;;
    ruff) from_pypi ruff ruff==0.17.9 ;;
    *)
        echo "usage: $0 nextest|deny|mdbook|helm|actionlint|kubernetes|paho|ruff" >&2
        exit 2
        ;;
esac

if ! "${tool[@]}" --version >/dev/null 2>&1; then
    echo "installing $crate $version, which takes a few minutes"
    # An optimised build would take longer than it saves.
    CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_INCREMENTAL=0 \
        env -u CARGO_TARGET_DIR "${CARGO:-cargo}" install --quiet --locked --debug "$crate@$version"
fi
