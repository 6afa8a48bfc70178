import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.List;

/** Measures CPU milliseconds, over all threads, of this JVM and of the brokers in the request's "pids" together. */
final class ProcessorTime {
    private final List<ProcessHandle> client = List.of(ProcessHandle.current());
    private final List<ProcessHandle> brokers = new ArrayList<>();
    private final long clientBefore;
    private final long brokersBefore;

    ProcessorTime(JsonNode request) {
        request.path("pids").forEach(pid -> brokers.add(ProcessHandle.of(pid.asLong()).orElseThrow()));
        clientBefore = used(client);
        brokersBefore = used(brokers);
    }

    void put(ObjectNode answer) {
        answer.put("client_cpu_ms", used(client) - clientBefore);
        if (!brokers.isEmpty()) {
            answer.put("broker_cpu_ms", used(brokers) - brokersBefore);
        }
    }

    private static long used(List<ProcessHandle> processes) {
        return processes.stream().mapToLong(one -> one.info().totalCpuDuration().orElseThrow().toMillis()).sum();
    }
}
