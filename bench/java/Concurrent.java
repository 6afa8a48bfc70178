import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;

/**
 * Runs transactions with one thread per producer, and reports their latencies in microseconds.
 *
 * <p>Without "rate", each producer runs transactions back to back. With it, transactions are due on a fixed schedule
 * and the next free producer takes each one. Latency then counts from the due time, so a stall is charged to every
 * transaction that it delays (no coordinated omission).
 *
 * <p>A transaction writes one record to each of "width" partitions. They are adjacent, or evenly spaced over the topic
 * if "spread" is true. "ids" optionally gives the transactional ids, and with them the coordinators.
 *
 * <p>If "plain" is true, idempotent producers write the same records and wait for them, without transactions.
 */
final class Concurrent {
    /** How long after the end of the schedule an overloaded system may work on its backlog. */
    private static final long GRACE_NANOS = TimeUnit.SECONDS.toNanos(2);

    private final JsonNode request;
    private final long start = System.nanoTime();
    private final long from;
    private final long until;
    private final AtomicLong scheduled = new AtomicLong();
    private final AtomicLong unsent = new AtomicLong();

    private Concurrent(JsonNode request) {
        this.request = request;
        from = start + (long) (request.get("warmup_s").asDouble() * 1e9);
        until = from + (long) (request.get("seconds").asDouble() * 1e9);
    }

    static void run(JsonNode request, ObjectNode answer) throws Exception {
        int producers = request.get("producers").asInt();
        boolean plain = request.path("plain").asBoolean();
        List<KafkaProducer<byte[], byte[]>> open = new ArrayList<>();
        ExecutorService threads = Executors.newFixedThreadPool(producers);
        try {
            for (int number = 0; number < producers; number++) {
                String id = request.path("ids").path(number).asText("bench-" + UUID.randomUUID());
                open.add(new KafkaProducer<>(Load.producer(request, plain ? null : id)));
            }
            List<Future<?>> ready = new ArrayList<>();
            for (KafkaProducer<byte[], byte[]> producer : open) {
                ready.add(threads.submit(() -> {
                    if (!plain) {
                        producer.initTransactions();
                    }
                    producer.partitionsFor(request.get("topic").asText());
                }));
            }
            for (Future<?> one : ready) {
                one.get();
            }
            new Concurrent(request).measure(open, threads, answer);
        } finally {
            threads.shutdownNow();
            ExecutorService closing = Executors.newCachedThreadPool();
            open.forEach(producer -> closing.submit(() -> producer.close(Duration.ofSeconds(1))));
            closing.shutdown();
            closing.awaitTermination(1, TimeUnit.MINUTES);
        }
    }

    private void measure(List<KafkaProducer<byte[], byte[]>> open, ExecutorService threads, ObjectNode answer)
            throws Exception {
        List<Future<List<Long>>> running = new ArrayList<>();
        for (int number = 0; number < open.size(); number++) {
            Runnable transaction = transaction(open.get(number), number);
            running.add(threads.submit(() -> request.has("rate") ? onSchedule(transaction) : backToBack(transaction)));
        }
        // Measure CPU over the timed window only, to exclude creating and closing producers.
        Load.sleepUntil(from);
        ProcessorTime time = new ProcessorTime(request);
        Load.sleepUntil(until);
        time.put(answer);
        ArrayNode micros = answer.putArray("txn");
        for (Future<List<Long>> one : running) {
            one.get().forEach(micros::add);
        }
        answer.put("unsent", unsent.get());
        answer.put("per_second", (micros.size() - unsent.get()) / ((until - from) / 1e9));
    }

    private Runnable transaction(KafkaProducer<byte[], byte[]> producer, int number) {
        String topic = request.get("topic").asText();
        int partitions = request.get("partitions").asInt();
        int width = request.get("width").asInt();
        boolean spread = request.path("spread").asBoolean();
        byte[] value = new byte[request.path("record_bytes").asInt(1024)];
        Supplier<List<Future<?>>> send = () -> {
            List<Future<?>> sent = new ArrayList<>();
            for (int part = 0; part < width; part++) {
                int partition = spread ? number + part * (partitions / width) : number * width + part;
                sent.add(producer.send(new ProducerRecord<>(topic, partition % partitions, null, value)));
            }
            return sent;
        };
        if (request.path("plain").asBoolean()) {
            return () -> send.get().forEach(Concurrent::await);
        }
        return () -> {
            producer.beginTransaction();
            send.get();
            producer.commitTransaction();
        };
    }

    private static void await(Future<?> sent) {
        try {
            sent.get();
        } catch (InterruptedException | ExecutionException error) {
            throw new IllegalStateException(error);
        }
    }

    private List<Long> backToBack(Runnable transaction) {
        List<Long> taken = new ArrayList<>();
        for (long began = System.nanoTime(); began < until; ) {
            transaction.run();
            long now = System.nanoTime();
            if (now >= from && now <= until) {
                taken.add((now - began) / 1000);
            }
            began = now;
        }
        return taken;
    }

    private List<Long> onSchedule(Runnable transaction) {
        double periodNanos = 1e9 / request.get("rate").asDouble();
        List<Long> taken = new ArrayList<>();
        for (long due; (due = start + (long) (scheduled.getAndIncrement() * periodNanos)) < until; ) {
            Load.sleepUntil(due);
            if (System.nanoTime() < until + GRACE_NANOS) {
                transaction.run();
            } else if (due >= from) {
                // It still counts, with the time that it has waited so far.
                unsent.incrementAndGet();
            }
            if (due >= from) {
                taken.add((System.nanoTime() - due) / 1000);
            }
        }
        return taken;
    }
}
