import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** Times, in microseconds, transactions that each write one result and acknowledge one job of a new share group. */
final class QueueWorker {
    static void run(JsonNode request, ObjectNode answer) throws Exception {
        var jobs = Share.createGroup(request);
        String groupId = request.get("group").asText();
        Properties settings = Load.base(request);
        settings.put("group.id", groupId);
        var bytes = new ByteArrayDeserializer();
        ArrayNode micros = answer.putArray("txn");
        try (var consumer = new KafkaShareConsumer<>(settings, bytes, bytes);
                var group = new KafkaConsumer<>(settings, bytes, bytes);
                var producer = new KafkaProducer<byte[], byte[]>(Load.producer(request, groupId))) {
            consumer.subscribe(List.of(jobs.topic()));
            producer.initTransactions();
            while (micros.size() < request.get("records").asInt()) {
                for (var job : consumer.poll(Duration.ofMillis(100))) {
                    long began = System.nanoTime();
                    producer.beginTransaction();
                    producer.send(new ProducerRecord<>(request.get("results").asText(), job.value()));
                    var ack = new OffsetAndMetadata(job.offset() + 1, "ack:" + job.offset());
                    producer.sendOffsetsToTransaction(Map.of(jobs, ack), group.groupMetadata());
                    producer.commitTransaction();
                    micros.add((System.nanoTime() - began) / 1000);
                }
            }
        }
    }
}
