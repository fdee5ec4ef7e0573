#!/usr/bin/env bash
# Builds the manual as a searchable site in target/book/html. Installs mdBook if it is missing.
set -euo pipefail
cd "$(dirname "$0")/.."

export PATH="$PATH:${CARGO_HOME:-$HOME/.cargo}/bin"
tests/install-tool.sh mdbook

book=target/book
rm -rf "$book"
mkdir -p "$book/src"
# Pages link to files outside docs/, so the site keeps the layout of the repository. Only tracked files are copied,
# because deploy/ may also contain the operator's secrets.
git ls-files -z '*.md' 'LICENSE-*' docker-compose.yml deploy docs | xargs -0 cp --parents -t "$book/src"
sed 's|](|](docs/|; s|docs/\.\./||' docs/SUMMARY.md >"$book/src/SUMMARY.md"
printf '\n[Contents](docs/SUMMARY.md)\n' >>"$book/src/SUMMARY.md"
cp docs/book.toml "$book"
mdbook build "$book"
