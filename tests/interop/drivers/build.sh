#!/usr/bin/env bash
# Lints the Java and Go drivers and builds them in target/drivers.
set -euo pipefail
cd "$(dirname "$0")"
output=$(cd ../../.. && pwd)/target/drivers
../../require.sh go java maven

if gofmt -l go | grep .; then
    echo "format these files with gofmt" >&2
    exit 1
fi
export CGO_ENABLED=0
go -C go vet .
go -C go build -buildvcs=false -o "$output/go-driver" .

../../build-java.sh java "$output"
