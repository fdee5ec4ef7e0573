#!/usr/bin/env bash
# Usage: .github/toolchains.sh gcc|java|node|python...
# Installs toolchains from conda-forge, and adds them to the PATH of the job's later steps.
# GitHub's own builds of Python need a newer C library than the Debian 12 containers have.
set -euo pipefail

prefix=$RUNNER_TEMP/toolchains
mkdir -p "$prefix/bin"

# install_toolchain NAME PACKAGE...
install_toolchain() {
    micromamba create --quiet --yes --prefix "$prefix/$1" --override-channels --channel conda-forge "${@:2}"
}

# expose NAME PROGRAM [ARGUMENT...]
# Only these programs join the PATH, so that others in the packages, such as openssl, do not hide Debian's.
expose() {
    printf '#!/bin/sh\nexec %s "$@"\n' "$prefix/${*:2}" >"$prefix/bin/$1"
    chmod +x "$prefix/bin/$1"
}

for toolchain in "$@"; do
    case $toolchain in
        gcc)
            install_toolchain gcc gcc_impl_linux-64=16
            # The tests compile against Debian's headers and libraries.
            expose cc gcc/bin/x86_64-conda-linux-gnu-gcc --sysroot=/
            ;;
        java)
            install_toolchain java openjdk=25
            for program in java javac keytool; do expose "$program" "java/bin/$program"; done
            echo "JAVA_HOME=$prefix/java/lib/jvm" >>"$GITHUB_ENV"
            ;;
        node)
            install_toolchain node nodejs=26
            for program in node npm; do expose "$program" "node/bin/$program"; done
            ;;
        python)
            install_toolchain python "python=$(cat "$(dirname "$0")/../.python-version")"
            expose python3 python/bin/python3
            ;;
        *)
            echo "usage: $0 gcc|java|node|python..." >&2
            exit 2
            ;;
    esac
done
echo "$prefix/bin" >>"$GITHUB_PATH"
