import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URI;
import org.eclipse.paho.mqttv5.client.IMqttToken;
import org.eclipse.paho.mqttv5.client.MqttActionListener;
import org.eclipse.paho.mqttv5.client.MqttAsyncClient;
import org.eclipse.paho.mqttv5.client.MqttCallback;
import org.eclipse.paho.mqttv5.client.MqttConnectionOptions;
import org.eclipse.paho.mqttv5.client.MqttDisconnectResponse;
import org.eclipse.paho.mqttv5.client.persist.MemoryPersistence;
import org.eclipse.paho.mqttv5.common.MqttException;
import org.eclipse.paho.mqttv5.common.MqttMessage;
import org.eclipse.paho.mqttv5.common.packet.MqttProperties;

/** Paho Java for MQTT 5. */
final class Paho5 extends Client implements MqttCallback {
    private final MqttAsyncClient client;

    Paho5(String id, URI server) throws MqttException {
        super(id);
        var options = new MqttConnectionOptions();
        options.setAutomaticReconnect(true);
        options.setCleanStart(false);
        options.setSessionExpiryInterval(SESSION_EXPIRY_SECONDS);
        client = new MqttAsyncClient(server.toString(), id, new MemoryPersistence());
        client.setCallback(this);
        client.connect(options, null, new MqttActionListener() {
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
        client.subscribe(topic, qos).waitForCompletion();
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
    public void deliveryComplete(IMqttToken token) {
        reportPublished(token.getUserContext(), token.getException());
    }

    @Override
    public void disconnected(MqttDisconnectResponse response) {
        report("error " + response);
    }

    @Override
    public void mqttErrorOccurred(MqttException error) {
        report("error " + error);
    }

    @Override
    public void authPacketArrived(int reasonCode, MqttProperties properties) {}
}
