# Gives Debian's mosquitto the layout of the official image, which needs a registry.
ARG DEBIAN_IMAGE
FROM ${DEBIAN_IMAGE}
RUN set -eu; \
    usermod --uid 1883 mosquitto; \
    groupmod --gid 1883 mosquitto; \
    install -d -o mosquitto -g mosquitto /mosquitto /mosquitto/config /mosquitto/data /mosquitto/log; \
    printf 'listener 1883\nallow_anonymous true\n' >/mosquitto-no-auth.conf
COPY entrypoint.sh /
VOLUME ["/mosquitto/data", "/mosquitto/log"]
ENTRYPOINT ["sh", "/entrypoint.sh"]
CMD ["/usr/sbin/mosquitto", "-c", "/mosquitto/config/mosquitto.conf"]
