#!/usr/bin/env bash
# Installs brokers of other makes, and tries a bridge to each. Takes some minutes the first time.
set -euo pipefail
cd "$(dirname "$0")/../.."
export PATH="$PATH:/usr/sbin"
export NIGHTJAR_REMOTES="${CARGO_TARGET_DIR:-$PWD/target}/remotes"

tests/require.sh node python
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
if [ ! -d /usr/lib/rabbitmq/lib ]; then
    echo "installing for the tests: rabbitmq-server"
    as_root apt-get install -y --no-install-recommends rabbitmq-server
fi
mkdir -p "$NIGHTJAR_REMOTES"
aedes=aedes@2.2.1 amqtt=amqtt==0.12.2
versions="$aedes $amqtt $(python3 --version)"
if ! grep -qsxF "$versions" "$NIGHTJAR_REMOTES/installed"; then
    npm install --no-audit --no-fund --prefix "$NIGHTJAR_REMOTES" "$aedes"
    python3 -m venv --clear "$NIGHTJAR_REMOTES/venv"
    "$NIGHTJAR_REMOTES/venv/bin/pip" install --quiet --disable-pip-version-check "$amqtt"
    echo "$versions" >"$NIGHTJAR_REMOTES/installed"
fi
# shellcheck disable=SC2086 # CARGOFLAGS is a list of flags.
"${CARGO:-cargo}" test ${CARGOFLAGS:-} --test bridge servers -- --ignored --nocapture
