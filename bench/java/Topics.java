import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.common.ElectionType;
import org.apache.kafka.common.TopicPartition;

/** Creates and deletes topics, and reports where their leaders are. */
final class Topics {
    /**
     * Creates a topic and waits until all of its leaders respond. Kafka reports leaders before they serve requests, and
     * a producer that starts in between may never get its first batches accepted.
     *
     * <p>"assignment" optionally lists each partition's replicas. The call then also waits until the first one leads.
     */
    static void create(JsonNode request, ObjectNode answer) throws Exception {
        String name = request.get("topic").asText();
        int partitions = request.get("partitions").asInt();
        Map<Integer, List<Integer>> assignment = new HashMap<>();
        List<Integer> preferred = new ArrayList<>();
        for (JsonNode replicas : request.path("assignment")) {
            List<Integer> nodes = new ArrayList<>();
            replicas.forEach(node -> nodes.add(node.asInt()));
            assignment.put(assignment.size(), nodes);
            preferred.add(nodes.get(0));
        }
        NewTopic topic = assignment.isEmpty()
                ? new NewTopic(name, partitions, (short) request.path("replication").asInt(1))
                : new NewTopic(name, assignment);
        Map<TopicPartition, OffsetSpec> ends = new HashMap<>();
        for (int partition = 0; partition < partitions; partition++) {
            ends.put(new TopicPartition(name, partition), OffsetSpec.latest());
        }
        try (Admin admin = Admin.create(Load.base(request))) {
            admin.createTopics(List.of(topic)).all().get(60, TimeUnit.SECONDS);
            for (long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(60); ; Thread.sleep(10)) {
                try {
                    admin.listOffsets(ends).all().get();
                    if (preferred.isEmpty() || leaders(admin, name).equals(preferred)) {
                        return;
                    }
                    admin.electLeaders(ElectionType.PREFERRED, ends.keySet()).partitions().get();
                    if (System.nanoTime() > deadline) {
                        throw new IllegalStateException("the leaders are " + leaders(admin, name));
                    }
                } catch (ExecutionException notKnownEverywhereYet) {
                    if (System.nanoTime() > deadline) {
                        throw notKnownEverywhereYet;
                    }
                }
            }
        }
    }

    static void delete(JsonNode request, ObjectNode answer) throws Exception {
        try (Admin admin = Admin.create(Load.base(request))) {
            admin.deleteTopics(List.of(request.get("topic").asText())).all().get(60, TimeUnit.SECONDS);
        }
    }

    static void describe(JsonNode request, ObjectNode answer) throws Exception {
        try (Admin admin = Admin.create(Load.base(request))) {
            ArrayNode found = answer.putArray("leaders");
            leaders(admin, request.get("topic").asText()).forEach(found::add);
        }
    }

    private static List<Integer> leaders(Admin admin, String topic) throws ExecutionException, InterruptedException {
        return admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions().stream()
                .map(partition -> partition.leader() == null ? -1 : partition.leader().id())
                .toList();
    }

    private Topics() {}
}
