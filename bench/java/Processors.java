import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/** Exactly-once processors that write each value of the topic "input" to the topic "output". */
final class Processors {
    interface Running {
        void stop() throws InterruptedException;
    }

    /** The usual consume-transform-produce loop: one transaction per poll, with the offsets in it. */
    static Running loop(JsonNode request, AtomicReference<Throwable> failure) {
        AtomicBoolean stopped = new AtomicBoolean();
        Thread thread = new Thread(() -> copy(request, stopped));
        thread.setUncaughtExceptionHandler((failed, error) -> failure.set(error));
        thread.start();
        return () -> {
            stopped.set(true);
            thread.join();
        };
    }

    private static void copy(JsonNode request, AtomicBoolean stopped) {
        String id = "bench-" + UUID.randomUUID();
        String output = request.get("output").asText();
        Properties settings = Load.consumer(request);
        settings.put("group.id", id);
        settings.put("auto.offset.reset", "earliest");
        try (KafkaConsumer<byte[], byte[]> consumer = new KafkaConsumer<>(settings);
                KafkaProducer<byte[], byte[]> producer = new KafkaProducer<>(Load.producer(request, id))) {
            producer.initTransactions();
            consumer.subscribe(List.of(request.get("input").asText()));
            while (!stopped.get()) {
                ConsumerRecords<byte[], byte[]> records = consumer.poll(Duration.ofMillis(100));
                if (!records.isEmpty()) {
                    producer.beginTransaction();
                    records.forEach(record -> producer.send(new ProducerRecord<>(output, record.key(), record.value())));
                    producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                    producer.commitTransaction();
                }
            }
        }
    }

    /** Kafka Streams with exactly_once_v2: keeps each key's last value in a store with a changelog, and emits it. */
    static Running streams(JsonNode request, AtomicReference<Throwable> failure) {
        Properties settings = Load.base(request);
        settings.put(StreamsConfig.APPLICATION_ID_CONFIG, "bench-" + UUID.randomUUID());
        settings.put(StreamsConfig.PROCESSING_GUARANTEE_CONFIG, StreamsConfig.EXACTLY_ONCE_V2);
        settings.put(StreamsConfig.STATE_DIR_CONFIG, request.get("state").asText());
        settings.put(StreamsConfig.DEFAULT_KEY_SERDE_CLASS_CONFIG, Serdes.ByteArraySerde.class);
        settings.put(StreamsConfig.DEFAULT_VALUE_SERDE_CLASS_CONFIG, Serdes.ByteArraySerde.class);
        // Without the cache, every input record has one result.
        settings.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, 0);
        StreamsBuilder builder = new StreamsBuilder();
        builder.<byte[], byte[]>stream(request.get("input").asText())
                .groupByKey()
                .reduce((older, newer) -> newer, Materialized.as(Stores.inMemoryKeyValueStore("latest")))
                .toStream()
                .to(request.get("output").asText());
        KafkaStreams streams = new KafkaStreams(builder.build(), settings);
        streams.setUncaughtExceptionHandler(error -> {
            failure.set(error);
            return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
        });
        streams.start();
        return () -> streams.close(Duration.ofSeconds(10));
    }

    private Processors() {}
}
