# The Nightjar image: the binary, a configuration and a data directory. Build it from the repository root:
#
#   docker build -f deploy/docker/Dockerfile -t nightjar .
#
# To use an existing binary (target/release/nightjar, or --build-arg BINARY=PATH):
#
#   docker build -f deploy/docker/Dockerfile -t nightjar --target prebuilt .
#
# See docs/deployment.md to run the image. Override the base images below to use a registry mirror. The build and
# runtime images must use the same C library.
ARG BUILD_IMAGE=rust:1.100-bookworm
ARG RUN_IMAGE=debian:bookworm-slim

# The shared base. Bridges and HTTPS requests need CA certificates. If the runtime image already includes them,
# this stage needs no network access.
FROM ${RUN_IMAGE} AS base
RUN set -eu; \
    if [ ! -e /etc/ssl/certs/ca-certificates.crt ]; then \
        apt-get update; \
        apt-get install -y --no-install-recommends ca-certificates; \
        rm -rf /var/lib/apt/lists/*; \
    fi; \
    groupadd --gid 1883 nightjar; \
    useradd --uid 1883 --gid 1883 --no-create-home --home-dir /var/lib/nightjar --shell /usr/sbin/nologin nightjar; \
    install -d -o nightjar -g nightjar -m 0700 /var/lib/nightjar; \
    install -d -m 0755 /etc/nightjar
COPY LICENSE-APACHE LICENSE-MIT /usr/share/doc/nightjar/
COPY deploy/docker/nightjar.toml /etc/nightjar/nightjar.toml
LABEL org.opencontainers.image.title="Nightjar" \
      org.opencontainers.image.description="An MQTT broker that stores messages durably before acknowledging them" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
ENV NIGHTJAR_CONFIG=/etc/nightjar/nightjar.toml
# A numeric ID lets an orchestrator verify that the user is not root.
USER 1883:1883
WORKDIR /var/lib/nightjar
VOLUME /var/lib/nightjar
# 1883: MQTT and WebSocket. 8883: both over TLS. 9883: the admin API.
EXPOSE 1883 8883 9883
STOPSIGNAL SIGTERM
# Queries the broker's health over the socket in the data directory. Replaying a large journal takes time, so
# failures are ignored until the first success, for up to two minutes.
HEALTHCHECK --interval=10s --timeout=5s --start-period=2m --retries=3 CMD ["nightjar", "health"]
ENTRYPOINT ["nightjar"]
CMD ["serve"]

# The classic builder runs every stage above the requested one. `prebuilt` therefore comes before the compilation, and
# this stage must succeed in a default build, where there is no binary. COPY accepts a pattern without a match if
# another source exists.
FROM ${RUN_IMAGE} AS binary
ARG BINARY
# Only BuildKit sets this argument, and BuildKit runs this stage only for `--target prebuilt`.
ARG TARGETPLATFORM
COPY LICENSE-MIT ${BINARY:-target/release/nightjar}* /found/
RUN set -eu; \
    path=${BINARY:-target/release/nightjar}; \
    problem="error: $path is not in the build context; build it, or set BINARY to a path that .dockerignore allows"; \
    if [ -f "/found/${path##*/}" ]; then \
        mv "/found/${path##*/}" /nightjar; \
    elif [ -n "${BINARY:-}${TARGETPLATFORM:-}" ]; then \
        echo "$problem" >&2; exit 1; \
    else \
        printf '#!/bin/sh\necho "%s" >&2\nexit 1\n' "$problem" >/nightjar; \
    fi; \
    chmod 755 /nightjar

FROM base AS prebuilt
ARG VERSION=unknown
LABEL org.opencontainers.image.version="${VERSION}"
COPY --from=binary /nightjar /usr/bin/nightjar

# .cargo/config.toml is left out, because only the cluster simulation needs its compiler flag.
FROM ${BUILD_IMAGE} AS source
WORKDIR /source
COPY Cargo.toml Cargo.lock ./
COPY src src
# Not built, but cargo reads every member and target of the workspace.
COPY tests/support tests/support
COPY examples examples
COPY deploy/docker/skeleton.sh /
RUN sh /skeleton.sh /source /skeleton

FROM ${BUILD_IMAGE} AS build
WORKDIR /build
# `release` builds faster and needs less memory than `dist`. `quick` is not optimised.
ARG NIGHTJAR_PROFILE=dist
ARG CARGO_BUILD_JOBS=default
# As in .cargo/config.toml.
ENV JEMALLOC_SYS_WITH_MALLOC_CONF=dirty_decay_ms:1000
# The dependencies. The skeleton, and so this layer, is the same after an edit to the source code.
COPY --from=source /skeleton .
RUN cargo build --profile "$NIGHTJAR_PROFILE" --features post-quantum,jemalloc --locked --bin nightjar
COPY --from=source /source .
# The build context has no .git directory, so this argument supplies the commit for `nightjar --version`.
ARG NIGHTJAR_COMMIT=unknown
# Cargo compares modification times, and COPY preserves those of the host. The real sources must be newer than the
# skeleton's build.
RUN find src -exec touch {} + && \
    cargo build --profile "$NIGHTJAR_PROFILE" --features post-quantum,jemalloc --locked --bin nightjar && \
    mv "target/$NIGHTJAR_PROFILE/nightjar" /nightjar

FROM base AS nightjar
ARG VERSION=unknown
LABEL org.opencontainers.image.version="${VERSION}"
COPY --from=build /nightjar /usr/bin/nightjar
