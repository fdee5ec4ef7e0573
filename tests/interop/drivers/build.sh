#!/usr/bin/env bash
# Lints the Java and Go drivers and builds them in target/drivers. Installs a JDK, Maven and Go if they are missing.
set -euo pipefail
cd "$(dirname "$0")"
output=$(cd ../../.. && pwd)/target/drivers
go_version=1.26.8

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

install_packages() {
    local missing=()
    command -v go >/dev/null || missing+=(golang-go ca-certificates)
    [ ${#missing[@]} -gt 0 ] || return 0
    if ! command -v apt-get >/dev/null; then
        echo "install the equivalent of these Debian packages: ${missing[*]}" >&2
        exit 1
    fi
    echo "installing for the tests: ${missing[*]}"
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

# The Go of Debian 12 is too old for the libraries, and cannot switch toolchains by itself. It can still download and
# verify a newer toolchain, because Go publishes each release as a module.
select_go() {
    if printf '%s\n' "go$go_version" "$(go env GOVERSION)" | sort --version-sort --check=quiet; then return; fi
    local module
    module=golang.org/toolchain@v0.0.1-go$go_version.$(go env GOHOSTOS)-$(go env GOHOSTARCH)
    GOMODCACHE=$output/toolchain go mod download -modcacherw "$module"
    export GOROOT=$output/toolchain/$module
    chmod -R u+x "$GOROOT/bin" "$GOROOT/pkg/tool"
    PATH=$GOROOT/bin:$PATH
}

build_go() {
    if gofmt -l go | grep .; then
        echo "format these files with gofmt" >&2
        exit 1
    fi
    export CGO_ENABLED=0
    go -C go vet .
    go -C go build -buildvcs=false -o "$output/go-driver" .
}

install_packages
select_go
build_go
../../build-java.sh java "$output"
