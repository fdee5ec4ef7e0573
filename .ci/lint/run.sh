#!/usr/bin/env bash
# Lints the shell, Python and JavaScript files that are not listed in exempt.txt. Installs the linters that it needs.
# Also lints the Java and Go test drivers.
set -euo pipefail
cd "$(dirname "$0")/../.."

tests/require.sh go java maven node python

lint=.ci/lint
# The exempt files, and the one vendored library.
skipped() {
    cat "$lint/exempt.txt"
    echo src/admin/src/page/uPlot.esm.js
}
all_files() {
    git ls-files --cached --others --exclude-standard | grep -vxFf <(skipped) |
        while read -r file; do [ ! -f "$file" ] || echo "$file"; done
}
# The files whose name matches $1, and those without an extension whose first line names the interpreter $2.
files() {
    all_files | while read -r file; do
        if [[ $file =~ $1 ]] || { [[ ${file##*/} != *.* ]] && head -n 1 "$file" | grep -qE "^#!.*[/ ]$2( |\$)"; }; then
            echo "$file"
        fi
    done
}
mapfile -t shell < <(files '\.(ba)?sh$' '(ba|da)?sh')
mapfile -t python < <(files '\.py$' 'python3?')
mapfile -t javascript < <(files '\.[cm]?js$' node)
mapfile -t sources < <(printf '%s\n' "${javascript[@]}" | grep '^src/')

if ! command -v shellcheck >/dev/null; then
    echo "shellcheck is not installed: run tests/setup.sh" >&2
    exit 1
fi
shellcheck "${shell[@]}"

if [ ${#python[@]} -gt 0 ]; then
    tests/install-tool.sh ruff
    target/ruff/bin/ruff check --no-cache --quiet "${python[@]}"
fi

[ "$lint/node_modules/.package-lock.json" -nt "$lint/package-lock.json" ] ||
    npm ci --prefix "$lint" --no-audit --no-fund --loglevel=error >/dev/null
"$lint/node_modules/.bin/eslint" --config "$lint/eslint.config.mjs" --max-warnings 0 "${javascript[@]}"

if [ ${#sources[@]} -gt 0 ]; then
    # tsc also reports on the exempt files that these import.
    report=$("$lint/node_modules/.bin/tsc" --allowJs --checkJs --noEmit --strict --pretty false \
        --target es2022 --module es2022 --moduleResolution bundler --lib es2022,dom,dom.iterable "${sources[@]}") ||
        grep -q 'error TS' <<<"$report"
    if grep 'error TS' <<<"$report" | grep -vFf <(skipped | sed 's/$/(/'); then
        exit 1
    fi
fi

tests/interop/drivers/build.sh
tests/build-java.sh tests/sink/java target/sink-servers
echo "linted ${#shell[@]} shell, ${#python[@]} Python and ${#javascript[@]} JavaScript files, and the Java and Go drivers"
