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
ARG BUILD_IMAGE=rust:1.95-bookworm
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

FROM base AS prebuilt
ARG BINARY=target/release/nightjar
ARG VERSION=unknown
LABEL org.opencontainers.image.version="${VERSION}"
COPY ${BINARY} /usr/bin/nightjar

FROM ${BUILD_IMAGE} AS build
WORKDIR /build
COPY Cargo.toml Cargo.lock ./
COPY src src
# Not built, but cargo reads every member of the workspace.
COPY tests/support tests/support
# The build context has no .git directory, so this argument supplies the commit for `nightjar --version`.
ARG NIGHTJAR_COMMIT=unknown
RUN cargo build --profile dist --features post-quantum --locked --bin nightjar

FROM base AS nightjar
ARG VERSION=unknown
LABEL org.opencontainers.image.version="${VERSION}"
COPY --from=build /build/target/dist/nightjar /usr/bin/nightjar
