import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.Callable;
import java.util.concurrent.CyclicBarrier;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Drains partition 0 of a topic with the share consumers of a new group. The measurement begins when each of them has
 * had records, so that it leaves out their joins.
 */
final class Share {
    private static final long TIMEOUT_S = 120;

    private final JsonNode request;
    private final ObjectNode answer;
    private final AtomicLong received = new AtomicLong();
    private final AtomicBoolean isDrained = new AtomicBoolean();
    private final CyclicBarrier joined;
    private ProcessorTime time;
    private long began;
    private long before;

    private Share(JsonNode request, ObjectNode answer) {
        this.request = request;
        this.answer = answer;
        joined = new CyclicBarrier(request.get("consumers").asInt());
    }

    /** Creates the share group at the start of partition 0, and returns that partition. */
    static TopicPartition createGroup(JsonNode request) throws Exception {
        try (Admin admin = Admin.create(Load.base(request))) {
            TopicPartition partition = new TopicPartition(request.get("topic").asText(), 0);
            admin.alterShareGroupOffsets(request.get("group").asText(), Map.of(partition, 0L)).all().get();
            return partition;
        }
    }

    static void run(JsonNode request, ObjectNode answer) throws Exception {
        createGroup(request);
        Callable<Void> consume = new Share(request, answer)::consume;
        ExecutorService threads = Executors.newCachedThreadPool();
        List<Callable<Void>> consumers = Collections.nCopies(request.get("consumers").asInt(), consume);
        try {
            for (Future<Void> one : threads.invokeAll(consumers, TIMEOUT_S, TimeUnit.SECONDS)) {
                one.get();
            }
        } finally {
            threads.shutdownNow();
        }
    }

    private Void consume() throws Exception {
        Properties settings = Load.base(request);
        settings.put("group.id", request.get("group").asText());
        ByteArrayDeserializer bytes = new ByteArrayDeserializer();
        try (KafkaShareConsumer<byte[], byte[]> consumer = new KafkaShareConsumer<>(settings, bytes, bytes)) {
            consumer.subscribe(List.of(request.get("topic").asText()));
            int first = 0;
            while (first == 0) {
                first = consumer.poll(Duration.ofMillis(100)).count();
            }
            received.addAndGet(first);
            consumer.commitSync();
            if (joined.await() == 0) {
                time = new ProcessorTime(request);
                before = received.get();
                began = System.nanoTime();
            }
            joined.await();
            while (!isDrained.get()) {
                long count = received.addAndGet(consumer.poll(Duration.ofMillis(100)).count());
                if (count >= request.get("records").asLong() && !isDrained.getAndSet(true)) {
                    answer.put("seconds", (System.nanoTime() - began) / 1e9).put("records", count - before);
                    time.put(answer);
                }
            }
        }
        return null;
    }
}
