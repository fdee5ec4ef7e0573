import static java.nio.charset.StandardCharsets.UTF_8;

/** A client that has a persistent session and reconnects automatically. */
public abstract class Client {
    protected static final long SESSION_EXPIRY_SECONDS = 3600;

    private final String id;

    protected Client(String id) {
        this.id = id;
    }

    /** Blocks until the broker has responded. */
    protected abstract void subscribe(String topic, int qos) throws Exception;

    /** Returns at once, and passes the result to {@link #reportPublished} when it is known. */
    protected abstract void publish(String topic, int qos, String payload);

    public final void report(String event) {
        // A single write keeps the line intact, although other processes share the output.
        System.out.writeBytes((id + " " + event + "\n").getBytes(UTF_8));
    }

    protected final void reportReceived(byte[] payload) {
        report("received " + new String(payload, UTF_8));
    }

    protected final void reportPublished(Object payload, Throwable error) {
        report(error == null ? "acknowledged " + payload : "failed " + payload + " " + error);
    }
}
