import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.HashMap;
import java.util.Map;

/** Measures CPU milliseconds, over all threads, of this JVM and of the broker if the request has its "pid". */
final class ProcessorTime {
    private final Map<String, ProcessHandle> processes = new HashMap<>();
    private final Map<String, Long> before = new HashMap<>();

    ProcessorTime(JsonNode request) {
        processes.put("client_cpu_ms", ProcessHandle.current());
        if (request.has("pid")) {
            processes.put("broker_cpu_ms", ProcessHandle.of(request.get("pid").asLong()).orElseThrow());
        }
        processes.forEach((name, process) -> before.put(name, used(process)));
    }

    void put(ObjectNode answer) {
        processes.forEach((name, process) -> answer.put(name, used(process) - before.get(name)));
    }

    private static long used(ProcessHandle process) {
        return process.info().totalCpuDuration().orElseThrow().toMillis();
    }
}
