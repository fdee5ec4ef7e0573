#!/usr/bin/env bash
# Usage: tests/build-java.sh SOURCES OUTPUT
# Downloads the dependencies of SOURCES/pom.xml to OUTPUT/jars, and lints and compiles SOURCES/*.java to OUTPUT/classes.
set -euo pipefail
"$(dirname "$0")/require.sh" java maven
sources=$1
mkdir -p "$2"
output=$(cd "$2" && pwd)

if ! cmp -s "$sources/pom.xml" "$output/jars/pom.xml"; then
    rm -rf "$output/jars"
    mvn --batch-mode --quiet --strict-checksums --file "$sources/pom.xml" -DoutputDirectory="$output/jars" \
        org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
    cp "$sources/pom.xml" "$output/jars"
fi
javac -Xlint:all -Werror -proc:none --release 25 --class-path "$output/jars/*" -d "$output/classes" "$sources"/*.java
