# mosquitto's image, with Nightjar as its broker. Build it from the repository root:
#
#   docker build -f deploy/docker/mosquitto.Dockerfile -t nightjar:mosquitto .
#
# The entry point, command, volumes, user, tools and licence notices are those of MOSQUITTO_IMAGE. To use an existing
# binary that runs on that image, add --build-arg BINARY=target/release/nightjar.
#
# See docs/migrating-from-mosquitto.md to run the image.
ARG BUILD_IMAGE=rust:1.100-alpine
ARG MOSQUITTO_IMAGE=eclipse-mosquitto:2

# Rust links statically on Alpine, so the binary does not depend on the libraries of mosquitto's image.
FROM ${BUILD_IMAGE} AS build
WORKDIR /build
COPY . .
ARG BINARY
ARG NIGHTJAR_PROFILE=dist
ARG NIGHTJAR_COMMIT=unknown
ARG CARGO_BUILD_JOBS=default
# As in .cargo/config.toml.
ENV JEMALLOC_SYS_WITH_MALLOC_CONF=dirty_decay_ms:1000
RUN set -eu; \
    if [ -z "${BINARY:-}" ]; then \
        apk add --no-cache build-base linux-headers; \
        cargo build --profile "$NIGHTJAR_PROFILE" --features post-quantum,jemalloc --locked --bin nightjar; \
        BINARY=target/$NIGHTJAR_PROFILE/nightjar; \
    fi; \
    install -m 755 "$BINARY" /nightjar

FROM ${MOSQUITTO_IMAGE}
ARG VERSION=unknown
LABEL org.opencontainers.image.title="Nightjar in place of mosquitto" \
      org.opencontainers.image.description="mosquitto's layout and tools, with Nightjar as the broker" \
      org.opencontainers.image.version="${VERSION}"
COPY LICENSE-APACHE LICENSE-MIT /usr/share/licenses/nightjar/
COPY --from=build /nightjar /usr/bin/nightjar
RUN ln -sf /usr/bin/nightjar /usr/sbin/mosquitto
# `nightjar ctl` finds the broker through this variable. Every user can write to /dev/shm, even in a read-only container.
ENV NIGHTJAR_ADMIN__SOCKET=/dev/shm/nightjar-admin.sock
