#!/bin/sh
# Reduces a copy of the workspace to what determines the build of its dependencies: the manifests, and an empty root
# for each target. The Dockerfile builds the result in a layer that source edits do not invalidate.
#
#   sh deploy/docker/skeleton.sh SOURCE TARGET
set -eu
mkdir -p "$2"
target=$(cd "$2" && pwd)
cd "$1"

cp Cargo.toml Cargo.lock "$target"
find src tests/support examples -type f -print | while read -r file; do
    case $file in
        */Cargo.toml) text=$(cat "$file") ;;
        */lib.rs) text='//! Placeholder.' ;;
        */main.rs | src/build.rs | examples/*.rs) text=$(printf '//! Placeholder.\nfn main() {}') ;;
        *) continue ;;
    esac
    mkdir -p "$target/${file%/*}"
    printf '%s\n' "$text" >"$target/$file"
done
