import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * The load generator. Reads one JSON request per line from stdin and writes one JSON response per line to stdout.
 * One JVM serves a whole workload, so every system gets the same warmed-up client.
 */
public final class Load {
    static final ObjectMapper JSON = new ObjectMapper();

    private interface Op {
        void run(JsonNode request, ObjectNode answer) throws Exception;
    }

    private static final Map<String, Op> OPS = Map.of(
            "topic", Load::topic,
            "delete", Load::delete,
            "turns", Turns::run,
            "concurrent", Concurrent::run,
            "end_to_end", EndToEnd::run,
            "stream", Stream::run,
            "produce", Produce::run,
            "consume", Consume::run,
            "first", First::run);

    public static void main(String[] args) throws IOException {
        PrintStream out = System.out;
        System.setOut(System.err);
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = in.readLine()) != null; ) {
            ObjectNode answer = JSON.createObjectNode();
            try {
                JsonNode request = JSON.readTree(line);
                OPS.get(request.get("op").asText()).run(request, answer);
            } catch (Exception error) {
                error.printStackTrace();
                answer.put("error", error.toString());
            }
            out.write((JSON.writeValueAsString(answer) + "\n").getBytes(StandardCharsets.UTF_8));
            out.flush();
        }
        Runtime.getRuntime().halt(0);
    }

    /**
     * Creates a topic and waits until all of its leaders respond. Kafka reports leaders before they serve requests, and
     * a producer that starts in between may never get its first batches accepted.
     */
    private static void topic(JsonNode request, ObjectNode answer) throws Exception {
        String name = request.get("topic").asText();
        Properties settings = base(request);
        try (Admin admin = Admin.create(settings)) {
            NewTopic topic = new NewTopic(name, request.get("partitions").asInt(), (short) request.path("replication").asInt(1));
            admin.createTopics(List.of(topic)).all().get(60, TimeUnit.SECONDS);
            Map<TopicPartition, OffsetSpec> ends = new HashMap<>();
            for (int partition = 0; partition < topic.numPartitions(); partition++) {
                ends.put(new TopicPartition(name, partition), OffsetSpec.latest());
            }
            for (long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(60); ; Thread.sleep(10)) {
                try {
                    admin.listOffsets(ends).all().get();
                    return;
                } catch (ExecutionException notKnownEverywhereYet) {
                    if (System.nanoTime() > deadline) {
                        throw notKnownEverywhereYet;
                    }
                }
            }
        }
    }

    private static void delete(JsonNode request, ObjectNode answer) throws Exception {
        try (Admin admin = Admin.create(base(request))) {
            admin.deleteTopics(List.of(request.get("topic").asText())).all().get(60, TimeUnit.SECONDS);
        }
    }

    static Properties base(JsonNode request) {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", request.get("bootstrap").asText());
        return settings;
    }

    /** Producer settings: the client's defaults, but without lingering unless the request asks for it. */
    static Properties producer(JsonNode request, String transactionalId) {
        Properties settings = base(request);
        settings.put("key.serializer", ByteArraySerializer.class.getName());
        settings.put("value.serializer", ByteArraySerializer.class.getName());
        settings.put("acks", "all");
        settings.put("linger.ms", "0");
        if (transactionalId != null) {
            settings.put("transactional.id", transactionalId);
        }
        configure(settings, request);
        return settings;
    }

    static Properties consumer(JsonNode request) {
        Properties settings = base(request);
        settings.put("key.deserializer", ByteArrayDeserializer.class.getName());
        settings.put("value.deserializer", ByteArrayDeserializer.class.getName());
        settings.put("isolation.level", "read_committed");
        settings.put("enable.auto.commit", "false");
        configure(settings, request);
        return settings;
    }

    private static void configure(Properties settings, JsonNode request) {
        JsonNode config = request.path("config");
        config.fieldNames().forEachRemaining(name -> settings.put(name, config.get(name).asText()));
    }

    private Load() {}
}
