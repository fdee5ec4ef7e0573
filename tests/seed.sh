#!/usr/bin/env bash
# Prints the first seed of the randomised tests: NIGHTJAR_SEED, or else a checksum of the Rust sources. So a commit always
# gets the same seeds, and each change of the code gets new ones.
set -euo pipefail
cd "$(dirname "$0")/.."

checksum() {
    find src tests \( -name node_modules -o -name target \) -prune -o -name '*.rs' -print0 |
        LC_ALL=C sort -z | xargs -0 cat | cksum | cut -d ' ' -f 1
}
echo "${NIGHTJAR_SEED:-$(checksum)}"
