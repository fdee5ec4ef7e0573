import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.net.URI;
import java.util.HashMap;
import java.util.logging.Level;
import java.util.logging.Logger;

/** Runs MQTT clients for the tests. operations/libraries/driver.rs describes the commands and events. */
final class Driver {
    public static void main(String[] args) {
        // Paho logs each QoS 2 message. Its errors are reported as events.
        Logger.getLogger("").setLevel(Level.OFF);
        // The libraries' threads would keep the process alive without an explicit exit.
        try {
            runCommands();
            System.exit(0);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    private static void runCommands() throws Exception {
        var clients = new HashMap<String, Client>();
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            Client client = clients.get(words[0]);
            switch (words[1]) {
                case "connect" -> clients.put(words[0], connect(words[0], words[2], URI.create(words[3])));
                case "subscribe" -> {
                    client.subscribe(words[2], Integer.parseInt(words[3]));
                    client.report("subscribed");
                }
                case "publish" -> client.publish(words[2], Integer.parseInt(words[3]), words[4]);
                default -> throw new IllegalArgumentException("unknown command: " + line);
            }
        }
    }

    private static Client connect(String id, String library, URI server) throws Exception {
        return switch (library) {
            case "paho-java-3" -> PahoLoader.connect("Paho3", id, server);
            case "paho-java-5" -> PahoLoader.connect("Paho5", id, server);
            case "hivemq-3" -> new HiveMq.V3(id, server);
            case "hivemq-5" -> new HiveMq.V5(id, server);
            default -> throw new IllegalArgumentException("unknown library: " + library);
        };
    }
}
