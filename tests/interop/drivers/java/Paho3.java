import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URI;
import org.eclipse.paho.client.mqttv3.IMqttActionListener;
import org.eclipse.paho.client.mqttv3.IMqttDeliveryToken;
import org.eclipse.paho.client.mqttv3.IMqttToken;
import org.eclipse.paho.client.mqttv3.MqttAsyncClient;
import org.eclipse.paho.client.mqttv3.MqttCallbackExtended;
import org.eclipse.paho.client.mqttv3.MqttConnectOptions;
import org.eclipse.paho.client.mqttv3.MqttException;
import org.eclipse.paho.client.mqttv3.MqttMessage;
import org.eclipse.paho.client.mqttv3.persist.MemoryPersistence;

/** Paho Java for MQTT 3.1.1. */
final class Paho3 extends Client implements MqttCallbackExtended {
    private final MqttAsyncClient client;

    Paho3(String id, URI server) throws MqttException {
        super(id);
        var options = new MqttConnectOptions();
        options.setAutomaticReconnect(true);
        options.setCleanSession(false);
        client = new MqttAsyncClient(server.toString(), id, new MemoryPersistence());
        client.setCallback(this);
        client.connect(options, null, new IMqttActionListener() {
            @Override
            public void onSuccess(IMqttToken token) {}

            @Override
            public void onFailure(IMqttToken token, Throwable error) {
                report("error the first connection failed, and Paho does not retry it: " + error);
            }
        });
    }

    @Override
    protected void subscribe(String topic, int qos) throws MqttException {
        if (topic.startsWith("$history/")) {
            client.subscribe(topic, qos, (_, message) -> report("matched " + message)).waitForCompletion();
        } else {
            client.subscribe(topic, qos).waitForCompletion();
        }
    }

    @Override
    protected void publish(String topic, int qos, String payload) {
        try {
            client.publish(topic, payload.getBytes(UTF_8), qos, false, payload, null);
        } catch (MqttException error) {
            reportPublished(payload, error);
        }
    }

    @Override
    public void connectComplete(boolean reconnect, String server) {
        report("connected");
    }

    @Override
    public void messageArrived(String topic, MqttMessage message) {
        reportReceived(message.getPayload());
    }

    @Override
    public void deliveryComplete(IMqttDeliveryToken token) {
        reportPublished(token.getUserContext(), token.getException());
    }

    @Override
    public void connectionLost(Throwable cause) {
        report("error " + cause);
    }
}
