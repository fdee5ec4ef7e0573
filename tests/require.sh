#!/usr/bin/env bash
# Usage: tests/require.sh TOOLCHAIN...
# Fails if one of these toolchains is missing or too old, and names the version that is needed. Debian 12's packages of
# all of them are too old, so the scripts do not install them.
set -euo pipefail

status=0
# require NAME MINIMUM COMMAND...
# The first number in the command's output is the installed version. Colour codes, which Maven may print, do not count.
require() {
    local name=$1 minimum=$2 pattern='(^|[^[;0-9])([0-9]+(\.[0-9]+)*)' output found
    shift 2
    if output=$("$@" 2>/dev/null) && [[ $output =~ $pattern ]]; then
        if printf '%s\n' "$minimum" "${BASH_REMATCH[2]}" | sort -V -C; then return; fi
        found="$1 is version ${BASH_REMATCH[2]}"
    else
        found="$1 is missing or does not run"
    fi
    echo "$name $minimum or later is required, but $found" >&2
    status=1
}

for toolchain in "$@"; do
    case $toolchain in
        cc | g++) require GCC 16 "$toolchain" -dumpversion ;;
        go) require Go 1.27 go version ;;
        java)
            require Java 25 javac --version
            require Java 25 java --version
            ;;
        maven) require Maven 3.10 mvn --batch-mode --version ;;
        node) require Node.js 26 node --version ;;
        python) require Python 3.15 python3 --version ;;
        *)
            echo "usage: $0 cc|g++|go|java|maven|node|python..." >&2
            exit 2
            ;;
    esac
done
exit "$status"
