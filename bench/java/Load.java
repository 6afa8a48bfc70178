import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * The load generator. Reads one JSON request per line from stdin and writes one JSON response per line to stdout.
 * One JVM serves all systems of a workload, so each gets the same warmed-up client.
 */
public final class Load {
    static final ObjectMapper JSON = new ObjectMapper();

    private interface Op {
        void run(JsonNode request, ObjectNode answer) throws Exception;
    }

    private static final Map<String, Op> OPS = Map.ofEntries(
            Map.entry("topic", Topics::create),
            Map.entry("delete", Topics::delete),
            Map.entry("describe", Topics::describe),
            Map.entry("turns", Turns::run),
            Map.entry("concurrent", Concurrent::run),
            Map.entry("end_to_end", EndToEnd::run),
            Map.entry("pipeline", Pipeline::run),
            Map.entry("idle_partitions", IdlePartitions::run),
            Map.entry("stream", Stream::run),
            Map.entry("produce", Produce::run),
            Map.entry("consume", Consume::run),
            Map.entry("share", Share::run),
            Map.entry("queue_worker", QueueWorker::run),
            Map.entry("first", First::run));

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

    /** Waits until System.nanoTime() reaches {@code nanos}. Thread.sleep would round to milliseconds. */
    static void sleepUntil(long nanos) {
        for (long left; (left = nanos - System.nanoTime()) > 0; ) {
            LockSupport.parkNanos(left);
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
