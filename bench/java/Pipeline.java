import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;

/**
 * Feeds the topic "input" of an exactly-once processor (see {@link Processors}) and reads its "output".
 *
 * <p>First it times a burst of "records" records. Then it feeds "rate" records per second for "seconds", and reports
 * the microseconds from each record's due time until a read_committed consumer has its result.
 */
final class Pipeline {
    private static final int KEYS = 1000;

    private final JsonNode request;
    private final KafkaProducer<byte[], byte[]> feeder;
    private final KafkaConsumer<byte[], byte[]> reader;
    private final AtomicReference<Throwable> failure;

    private Pipeline(
            JsonNode request,
            KafkaProducer<byte[], byte[]> feeder,
            KafkaConsumer<byte[], byte[]> reader,
            AtomicReference<Throwable> failure) {
        this.request = request;
        this.feeder = feeder;
        this.reader = reader;
        this.failure = failure;
    }

    static void run(JsonNode request, ObjectNode answer) throws Exception {
        AtomicReference<Throwable> failure = new AtomicReference<>();
        Processors.Running processor = request.get("engine").asText().equals("streams")
                ? Processors.streams(request, failure)
                : Processors.loop(request, failure);
        try (KafkaProducer<byte[], byte[]> feeder = new KafkaProducer<>(Load.producer(request, null));
                KafkaConsumer<byte[], byte[]> reader = new KafkaConsumer<>(Load.consumer(request))) {
            new Pipeline(request, feeder, reader, failure).measure(answer);
        } finally {
            processor.stop();
        }
    }

    private void measure(ObjectNode answer) throws Exception {
        List<TopicPartition> output = reader.partitionsFor(request.get("output").asText()).stream()
                .map(partition -> new TopicPartition(partition.topic(), partition.partition()))
                .toList();
        reader.assign(output);
        reader.seekToBeginning(output);
        // The processor joins its group and initializes its transactions during this first, untimed pass.
        pass(100, 0);

        int records = request.get("records").asInt();
        long began = System.nanoTime();
        pass(records, 0);
        answer.put("per_second", records / ((System.nanoTime() - began) / 1e9));

        double rate = request.get("rate").asDouble();
        ProcessorTime time = new ProcessorTime(request);
        answer.set("latency", pass((int) (rate * request.get("seconds").asDouble()), 1e9 / rate));
        time.put(answer);
    }

    /** Sends {@code count} records, one per period, and returns their latencies once all results have arrived. */
    private ArrayNode pass(int count, double periodNanos) throws Exception {
        long start = System.nanoTime();
        CompletableFuture<Void> feeding = CompletableFuture.runAsync(() -> feed(count, start, periodNanos));
        long deadline = start + (long) (count * periodNanos) + TimeUnit.SECONDS.toNanos(120);
        ArrayNode micros = Load.JSON.createArrayNode();
        while (micros.size() < count) {
            for (ConsumerRecord<byte[], byte[]> record : reader.poll(Duration.ofMillis(100))) {
                micros.add((System.nanoTime() - ByteBuffer.wrap(record.value()).getLong()) / 1000);
            }
            if (failure.get() != null || System.nanoTime() > deadline) {
                throw new IllegalStateException("read " + micros.size() + " of " + count + " results", failure.get());
            }
        }
        feeding.get();
        if (micros.size() > count) {
            throw new IllegalStateException(micros.size() + " results for " + count + " records");
        }
        return micros;
    }

    private void feed(int count, long start, double periodNanos) {
        String topic = request.get("input").asText();
        for (int number = 0; number < count; number++) {
            long due = start + (long) (number * periodNanos);
            Load.sleepUntil(due);
            byte[] key = ByteBuffer.allocate(4).putInt(number % KEYS).array();
            byte[] value = ByteBuffer.allocate(request.get("record_bytes").asInt()).putLong(due).array();
            feeder.send(new ProducerRecord<>(topic, key, value), (metadata, error) -> {
                if (error != null) {
                    failure.set(error);
                }
            });
        }
    }
}
