import static java.nio.charset.StandardCharsets.UTF_8;

import com.hivemq.client.mqtt.MqttClient;
import com.hivemq.client.mqtt.MqttClientBuilder;
import com.hivemq.client.mqtt.MqttGlobalPublishFilter;
import com.hivemq.client.mqtt.datatypes.MqttQos;
import com.hivemq.client.mqtt.mqtt3.Mqtt3AsyncClient;
import com.hivemq.client.mqtt.mqtt5.Mqtt5AsyncClient;
import java.net.URI;

/** The HiveMQ MQTT Client, which has a separate API for each protocol version. */
abstract class HiveMq extends Client {
    private HiveMq(String id) {
        super(id);
    }

    final MqttClientBuilder builder(String id, URI server) {
        MqttClientBuilder builder = MqttClient.builder()
                .identifier(id)
                .serverHost(server.getHost())
                .serverPort(server.getPort())
                .automaticReconnectWithDefaultConfig()
                .addConnectedListener(_ -> report("connected"))
                .addDisconnectedListener(context -> report("error " + context.getCause()));
        return switch (server.getScheme()) {
            case "tcp" -> builder;
            case "ssl" -> builder.sslWithDefaultConfig();
            case "ws" -> builder.webSocketWithDefaultConfig();
            case "wss" -> builder.sslWithDefaultConfig().webSocketWithDefaultConfig();
            default -> throw new IllegalArgumentException("unknown scheme: " + server);
        };
    }

    static final class V3 extends HiveMq {
        private final Mqtt3AsyncClient client;

        V3(String id, URI server) {
            super(id);
            client = builder(id, server).useMqttVersion3().buildAsync();
            client.publishes(MqttGlobalPublishFilter.ALL, message -> reportReceived(message.getPayloadAsBytes()));
            client.connectWith().cleanSession(false).send();
        }

        @Override
        protected void subscribe(String topic, int qos) {
            client.subscribeWith().topicFilter(topic).qos(MqttQos.fromCode(qos)).send().join();
        }

        @Override
        protected void publish(String topic, int qos, String payload) {
            client.publishWith().topic(topic).qos(MqttQos.fromCode(qos)).payload(payload.getBytes(UTF_8)).send()
                    .whenComplete((_, error) -> reportPublished(payload, error));
        }
    }

    static final class V5 extends HiveMq {
        private final Mqtt5AsyncClient client;

        V5(String id, URI server) {
            super(id);
            client = builder(id, server).useMqttVersion5().buildAsync();
            client.publishes(MqttGlobalPublishFilter.ALL, message -> reportReceived(message.getPayloadAsBytes()));
            client.connectWith().cleanStart(false).sessionExpiryInterval(SESSION_EXPIRY_SECONDS).send();
        }

        @Override
        protected void subscribe(String topic, int qos) {
            client.subscribeWith().topicFilter(topic).qos(MqttQos.fromCode(qos)).send().join();
        }

        @Override
        protected void publish(String topic, int qos, String payload) {
            client.publishWith().topic(topic).qos(MqttQos.fromCode(qos)).payload(payload.getBytes(UTF_8)).send()
                    .handle((result, error) -> error != null ? error : result.getError().orElse(null))
                    .thenAccept(error -> reportPublished(payload, error));
        }
    }
}
