#!/usr/bin/env bash
# The steps of workflows/release.yml. They expect the archives and packages in target/package.
set -euo pipefail
cd "$(dirname "$0")/.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
out=target/package

# Reports all problems together, before the builds start.
check() {
    local name status=0
    problem() {
        echo "::error::$1"
        status=1
    }
    local settings="in Settings > Secrets and variables > Actions (see docs/dev/releasing.md)"
    for name in IMAGE_REPOSITORY CHART_REPOSITORY REGISTRY_USERNAME; do
        [ -n "${!name:-}" ] || problem "The repository variable $name is missing. Add it $settings."
    done
    [ -n "${REGISTRY_PASSWORD:-}" ] || problem "The repository secret REGISTRY_PASSWORD is missing. Add it $settings."
    for name in IMAGE_REPOSITORY CHART_REPOSITORY; do
        [[ -z ${!name:-} || ${!name} =~ ^[a-z0-9-]+(\.[a-z0-9-]+)+(:[0-9]+)?(/[a-z0-9._-]+)+$ ]] ||
            problem "$name is \"${!name}\". Expected HOST/PATH in lower case, without a scheme or tag."
    done
    [[ -z ${IMAGE_REPOSITORY:-} || $IMAGE_REPOSITORY != "${CHART_REPOSITORY:-}/nightjar" ]] ||
        problem "The chart would overwrite the image at $IMAGE_REPOSITORY. Choose another CHART_REPOSITORY."
    [[ -z ${IMAGE_REPOSITORY:-} || -z ${CHART_REPOSITORY:-} || ${IMAGE_REPOSITORY%%/*} == "${CHART_REPOSITORY%%/*}" ]] ||
        problem "IMAGE_REPOSITORY and CHART_REPOSITORY share one login. Use the same host in both."
    [ "$GITHUB_REF_NAME" = "v$version" ] ||
        problem "The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version. Tag the commit that sets the version."
    return "$status"
}

login() {
    local options=("${IMAGE_REPOSITORY%%/*}" --username "$REGISTRY_USERNAME" --password-stdin)
    docker login "${options[@]}" <<<"$REGISTRY_PASSWORD"
    helm registry login "${options[@]}" <<<"$REGISTRY_PASSWORD"
}

# Builds one image per architecture from the binary in its archive, and combines them under one tag.
#
#   publish_image ARCHIVE_SUFFIX TAG MOVING_TAG COMMAND BUILD_OPTION...
#
# COMMAND has the arguments with which a container prints the version.
publish_image() {
    local suffix=$1 tag=$2 moving_tag=$3 arch name command images=()
    local tags=(--tag "$IMAGE_REPOSITORY:$tag")
    read -ra command <<<"$4"
    mkdir -p target/release
    for arch in amd64 arm64; do
        name=nightjar-$version-linux-$arch$suffix
        # .dockerignore admits this path.
        tar -xzf "$out/$name.tar.gz" -C target/release --strip-components=1 "$name/nightjar"
        images+=("$IMAGE_REPOSITORY:$tag-$arch")
        docker build "${@:5}" --platform "linux/$arch" --pull --tag "${images[-1]}" \
            --build-arg BINARY=target/release/nightjar --build-arg VERSION="$version" .
        docker run --rm --platform "linux/$arch" "${images[-1]}" "${command[@]}"
    done
    for name in "${images[@]}"; do docker push "$name"; done
    [[ $version == *-* ]] || tags+=(--tag "$IMAGE_REPOSITORY:$moving_tag")
    docker buildx imagetools create "${tags[@]}" "${images[@]}"
}

image() {
    publish_image "" "$version" latest --version -f deploy/docker/Dockerfile --target prebuilt
    publish_image -static "$version-mosquitto" mosquitto "mosquitto --version" -f deploy/docker/mosquitto.Dockerfile
}

# Publishes the chart with the published image, pinned by digest, as its default.
chart() {
    local digest copy=target/chart/nightjar
    digest=$(docker buildx imagetools inspect "$IMAGE_REPOSITORY:$version" --format '{{json .Manifest.Digest}}')
    rm -rf "$copy"
    mkdir -p "$copy"
    cp -R deploy/helm/nightjar/. LICENSE-APACHE LICENSE-MIT "$copy"
    sed "s|^  repository: .*|  repository: $IMAGE_REPOSITORY|; s|^  digest: .*|  digest: $digest|" \
        deploy/helm/nightjar/values.yaml >"$copy/values.yaml"
    helm lint --strict "$copy"
    helm package "$copy" --destination "$out"
    helm push "$out/nightjar-$version.tgz" "oci://$CHART_REPOSITORY"
}

# The release stays a draft, so that a maintainer can sign the checksums first.
draft() {
    local options=(--draft --verify-tag --title "Nightjar $version" --notes-file target/notes.md)
    [[ $version != *-* ]] || options+=(--prerelease)
    awk -v version="$version" '/^## / { inside = $2 == version; next } inside' CHANGELOG.md >target/notes.md
    (cd "$out" && sha256sum nightjar* >SHA256SUMS)
    gh release create "v$version" "${options[@]}" "$out"/*
}

case ${1:-} in
    check) check ;;
    login) login ;;
    image) image ;;
    chart) chart ;;
    draft) draft ;;
    *)
        echo "usage: $0 check|login|image|chart|draft" >&2
        exit 2
        ;;
esac
