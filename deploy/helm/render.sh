#!/usr/bin/env bash
# Updates the generated files: the chart's version and alerting rules, and the manifests in deploy/kubernetes.
set -euo pipefail
cd "$(dirname "$0")/../.."

export PATH="$PATH:$PWD/target/tools/helm/bin"
if ! command -v helm >/dev/null; then
    echo "helm is not installed: run tests/install-tool.sh helm" >&2
    exit 1
fi

chart=deploy/helm/nightjar
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
metadata=$(sed "s/^version: .*/version: $version/; s/^appVersion: .*/appVersion: \"$version\"/" "$chart/Chart.yaml")
echo "$metadata" >"$chart/Chart.yaml"
# A chart cannot read files outside its directory.
cp deploy/prometheus/nightjar.rules.yml "$chart/files"

for file in configmap poddisruptionbudget service-headless service statefulset; do
    object=$(helm template nightjar "$chart" --values deploy/helm/plain-manifests.yaml --show-only "templates/$file.yaml")
    {
        echo "# Generated from the Helm chart by deploy/helm/render.sh."
        sed '/^---$/d; /^# Source: /d' <<<"$object"
    } >"deploy/kubernetes/$file.yaml"
done
