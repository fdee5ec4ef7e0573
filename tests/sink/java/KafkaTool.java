import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.internals.BuiltInPartitioner;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.UnknownTopicOrPartitionException;
import org.apache.kafka.common.quota.ClientQuotaAlteration;
import org.apache.kafka.common.quota.ClientQuotaEntity;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Gives the tests access to Kafka's own clients: {@code KafkaTool SERVERS COMMAND NAME [NUMBER...]}. */
final class KafkaTool {
    private static final Map<String, Object> CONFIG = new HashMap<>();

    private KafkaTool() {}

    public static void main(String[] arguments) throws Exception {
        CONFIG.put("bootstrap.servers", arguments[0]);
        String name = arguments[2];
        int[] numbers = List.of(arguments).stream().skip(3).mapToInt(Integer::parseInt).toArray();
        try (Admin admin = Admin.create(CONFIG)) {
            switch (arguments[1]) {
                case "create" -> {
                    admin.createTopics(List.of(new NewTopic(name, numbers[0], (short) numbers[1]))).all().get();
                    printLeaders(admin, name);
                }
                case "leaders" -> printLeaders(admin, name);
                case "quota" -> {
                    var client = new ClientQuotaEntity(Map.of(ClientQuotaEntity.CLIENT_ID, name));
                    var rate = new ClientQuotaAlteration.Op("producer_byte_rate", (double) numbers[0]);
                    admin.alterClientQuotas(List.of(new ClientQuotaAlteration(client, List.of(rate)))).all().get();
                }
                case "set" -> {
                    String[] topicAndKey = name.split("/");
                    var topic = new ConfigResource(ConfigResource.Type.TOPIC, topicAndKey[0]);
                    var change = new AlterConfigOp(new ConfigEntry(topicAndKey[1], arguments[3]), AlterConfigOp.OpType.SET);
                    admin.incrementalAlterConfigs(Map.of(topic, List.of(change))).all().get();
                }
                case "read" -> read(name);
                case "produce" -> produce(name, numbers[0], numbers[1]);
                default -> throw new IllegalArgumentException(arguments[1]);
            }
        }
    }

    /** Prints the leader of each partition, once all replicas are in sync. */
    private static void printLeaders(Admin admin, String topic) throws Exception {
        for (int attempt = 0; attempt < 600; attempt++) {
            try {
                var partitions = admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions();
                if (partitions.stream().allMatch(one -> one.leader() != null && one.isr().containsAll(one.replicas()))) {
                    partitions.forEach(one -> System.out.println(one.leader().id()));
                    return;
                }
            } catch (ExecutionException error) {
                if (!(error.getCause() instanceof UnknownTopicOrPartitionException)) {
                    throw error;
                }
            }
            Thread.sleep(200);
        }
        throw new IllegalStateException("the replicas are not in sync");
    }

    /** Prints each record as JSON. Fails if Java's producer would have chosen another partition. */
    private static void read(String topic) throws Exception {
        var json = new ObjectMapper();
        try (var consumer = new KafkaConsumer<>(CONFIG, new StringDeserializer(), new StringDeserializer())) {
            var partitions = consumer.partitionsFor(topic).stream().map(one -> new TopicPartition(topic, one.partition())).toList();
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var ends = consumer.endOffsets(partitions);
            while (partitions.stream().anyMatch(one -> consumer.position(one) < ends.get(one))) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    String key = record.key();
                    if (key != null && BuiltInPartitioner.partitionForKey(key.getBytes(UTF_8), partitions.size()) != record.partition()) {
                        throw new IllegalStateException("wrong partition for " + key);
                    }
                    var line = json.createObjectNode().put("key", key).put("value", record.value()).put("time", record.timestamp());
                    var headers = line.putArray("headers");
                    record.headers().forEach(header -> headers.add(header.key() + "=" + new String(header.value(), UTF_8)));
                    System.out.println(line);
                }
            }
        }
    }

    /** Writes the sink benchmark's records twice, and prints the milliseconds of the second pass, when the JVM is warm. */
    private static void produce(String topic, int count, int batchBytes) throws Exception {
        var records = new ArrayList<ProducerRecord<String, String>>();
        byte[] id = new byte[36];
        for (int number = 0; number < 1_000; number++) {
            String key = "t/line" + number % 100 + "/temp";
            var record = new ProducerRecord<>(topic, key, "{\"n\":" + (count / 2 + number) + ",\"value\":21.5,\"unit\":\"C\"}");
            record.headers().add("mqtt-id", id).add("mqtt-topic", key.getBytes(UTF_8));
            records.add(record);
        }
        CONFIG.putAll(Map.of("acks", "all", "batch.size", batchBytes));
        try (var producer = new KafkaProducer<>(CONFIG, new StringSerializer(), new StringSerializer())) {
            long begin = 0;
            for (int pass = 0; pass < 2; pass++) {
                begin = System.nanoTime();
                for (int number = 1; number < count; number++) {
                    producer.send(records.get(number % records.size()));
                }
                var last = producer.send(records.get(0));
                producer.flush();
                last.get();
            }
            System.out.println((System.nanoTime() - begin) / 1_000_000);
        }
    }
}
