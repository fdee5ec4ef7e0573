# The image of Nightjar: one binary, a configuration, a folder for the data. From the top of the source tree:
#
#   docker build -f deploy/docker/Dockerfile -t nightjar .
#
# From a binary that is there already (target/release/nightjar, or --build-arg BINARY=PATH):
#
#   docker build -f deploy/docker/Dockerfile -t nightjar --target prebuilt .
#
# docs/deployment.md says how to run it. Where both are taken from can be named, for those who mirror images; build and
# run image have to have the same C library.
ARG BUILD_IMAGE=rust:1.95-bookworm
ARG RUN_IMAGE=debian:bookworm-slim

# What every image has. Certificates of the authorities are for bridges and call-outs to servers with TLS; an image
# that has them is left as it is, and then this needs no network.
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
      org.opencontainers.image.description="An MQTT broker in which an acknowledgement says what is durably true" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
ENV NIGHTJAR_CONFIG=/etc/nightjar/nightjar.toml
# By number, so that an orchestrator can see that it is not root.
USER 1883:1883
WORKDIR /var/lib/nightjar
VOLUME /var/lib/nightjar
# MQTT and WebSocket, the usual port for both with TLS, the admin door.
EXPOSE 1883 8883 9883
STOPSIGNAL SIGTERM
# Asks the broker's own checks over its socket in the data folder. A long journal may take a while to be read: until the
# first success, or for two minutes, nothing counts as a failure.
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
