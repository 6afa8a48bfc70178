import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.File;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.List;

/**
 * Measures CPU milliseconds, over all threads, of this JVM and of the brokers in the request's "pids" together.
 *
 * <p>The brokers' JIT compiler threads are reported apart, because they rest in a broker that has run for long.
 */
final class ProcessorTime {
    /** Linux reports CPU times in ticks of this length on all common architectures. */
    private static final int TICK_MS = 10;

    private final List<ProcessHandle> client = List.of(ProcessHandle.current());
    private final List<ProcessHandle> brokers = new ArrayList<>();
    private final List<File> compilers = new ArrayList<>();
    private final long clientBefore;
    private final long brokersBefore;
    private final long compilersBefore;

    ProcessorTime(JsonNode request) {
        request.path("pids").forEach(pid -> brokers.add(ProcessHandle.of(pid.asLong()).orElseThrow()));
        for (ProcessHandle broker : brokers) {
            for (File thread : new File("/proc/" + broker.pid() + "/task").listFiles()) {
                if (stat(thread).contains(" CompilerThre)")) {
                    compilers.add(thread);
                }
            }
        }
        clientBefore = used(client);
        brokersBefore = used(brokers);
        compilersBefore = compiling();
    }

    void put(ObjectNode answer) {
        answer.put("client_cpu_ms", used(client) - clientBefore);
        if (!brokers.isEmpty()) {
            long all = used(brokers) - brokersBefore;
            long jit = Math.min(all, compiling() - compilersBefore);
            answer.put("broker_cpu_ms", all - jit);
            answer.put("jit_cpu_ms", jit);
        }
    }

    private static long used(List<ProcessHandle> processes) {
        return processes.stream().mapToLong(one -> one.info().totalCpuDuration().orElseThrow().toMillis()).sum();
    }

    /** The brokers run with a fixed number of compiler threads, so none of them ends. */
    private long compiling() {
        long ticks = 0;
        for (File thread : compilers) {
            String stat = stat(thread);
            String[] afterName = stat.substring(stat.lastIndexOf(')') + 2).split(" ");
            ticks += Long.parseLong(afterName[11]) + Long.parseLong(afterName[12]);
        }
        return ticks * TICK_MS;
    }

    /** Returns the thread's line in /proc, or "" if the thread has ended. */
    private static String stat(File thread) {
        try {
            return Files.readString(new File(thread, "stat").toPath(), StandardCharsets.ISO_8859_1);
        } catch (IOException ended) {
            return "";
        }
    }
}
