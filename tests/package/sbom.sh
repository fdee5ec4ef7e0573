#!/usr/bin/env bash
# Checks an SBOM with the CycloneDX project's validator, which it installs: tests/package/sbom.sh FILE
set -euo pipefail

root=$(cd "$(dirname "$0")/../.." && pwd)
validator=$root/target/cyclonedx
if [ ! -e "$validator/installed" ]; then
    python3 -m venv --clear "$validator"
    "$validator/bin/pip" install --quiet --disable-pip-version-check 'cyclonedx-python-lib[json-validation]==11.14.0'
    touch "$validator/installed"
fi
"$validator/bin/python" "$root/tests/package/check_sbom.py" "$1"
