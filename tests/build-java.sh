#!/usr/bin/env bash
# Usage: tests/build-java.sh SOURCES OUTPUT
# Downloads the dependencies of SOURCES/pom.xml to OUTPUT/jars, and lints and compiles SOURCES/*.java to OUTPUT/classes.
# Installs a JDK and Maven if they are missing.
set -euo pipefail
sources=$1
mkdir -p "$2"
output=$(cd "$2" && pwd)

if ! command -v javac >/dev/null || ! command -v mvn >/dev/null; then
    if ! command -v apt-get >/dev/null; then
        echo "install a JDK (17 or later) and Maven" >&2
        exit 1
    fi
    as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
    echo "installing for the tests: default-jdk-headless maven"
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        default-jdk-headless maven >/dev/null
fi

if ! cmp -s "$sources/pom.xml" "$output/jars/pom.xml"; then
    rm -rf "$output/jars"
    mvn --batch-mode --quiet --strict-checksums --file "$sources/pom.xml" -DoutputDirectory="$output/jars" \
        org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies
    cp "$sources/pom.xml" "$output/jars"
fi
javac -Xlint:all -Werror -proc:none --release 17 --class-path "$output/jars/*" -d "$output/classes" "$sources"/*.java
