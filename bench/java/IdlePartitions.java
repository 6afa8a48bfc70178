import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;

/**
 * Counts the fetches of a consumer of "partitions" partitions, of which only the first few have records.
 *
 * <p>Each active partition holds "records" batches of one record. A fetch gets one batch from each, and the consumer
 * starts over at the end, so no producer adds to the broker's CPU time.
 */
final class IdlePartitions {
    static void run(JsonNode request, ObjectNode answer) {
        String topic = request.get("topic").asText();
        List<TopicPartition> assigned = IntStream.range(0, request.get("partitions").asInt())
                .mapToObj(index -> new TopicPartition(topic, index))
                .toList();
        Properties settings = Load.consumer(request);
        settings.put("max.partition.fetch.bytes", "1500");
        try (KafkaConsumer<byte[], byte[]> consumer = new KafkaConsumer<>(settings)) {
            consumer.assign(assigned);
            assigned.forEach(partition -> consumer.seek(partition, 0));
            consume(request, consumer, "warmup_s");
            double before = fetches(consumer);
            ProcessorTime time = new ProcessorTime(request);
            answer.put("records", consume(request, consumer, "seconds"));
            time.put(answer);
            answer.put("fetches", fetches(consumer) - before);
        }
    }

    /** Polls for the given duration, and at least until a record has arrived. Returns the record count. */
    private static long consume(JsonNode request, KafkaConsumer<byte[], byte[]> consumer, String duration) {
        long last = request.get("records").asLong() - 1;
        long until = System.nanoTime() + (long) (request.get(duration).asDouble() * 1e9);
        long count = 0;
        while (count == 0 || System.nanoTime() < until) {
            for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofMillis(100))) {
                count++;
                // One record early, because the consumer has already sent the fetch for the next one.
                if (record.offset() >= last - 1) {
                    consumer.seek(new TopicPartition(record.topic(), record.partition()), 0);
                }
            }
        }
        return count;
    }

    private static double fetches(KafkaConsumer<byte[], byte[]> consumer) {
        return consumer.metrics().entrySet().stream()
                .filter(metric -> metric.getKey().name().equals("fetch-total"))
                .mapToDouble(metric -> (Double) metric.getValue().metricValue())
                .sum();
    }

    private IdlePartitions() {}
}
