ARG BROKER_IMAGE
FROM ${BROKER_IMAGE}
RUN mosquitto_passwd -b -c /mosquitto/passwords panel secret && chown mosquitto /mosquitto/passwords
COPY mosquitto.conf /mosquitto/config/
