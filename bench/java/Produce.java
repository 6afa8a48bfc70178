import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import org.apache.kafka.tools.ProducerPerformance;

/** Runs Kafka's ProducerPerformance with the request's "args", and returns its output and CPU time. */
final class Produce {
    static void run(JsonNode request, ObjectNode answer) throws Exception {
        PrintStream before = System.out;
        ByteArrayOutputStream printed = new ByteArrayOutputStream();
        System.setOut(new PrintStream(printed, true, StandardCharsets.UTF_8));
        ProcessorTime time = new ProcessorTime(request);
        try {
            ProducerPerformance.main(Load.JSON.treeToValue(request.get("args"), String[].class));
        } finally {
            System.setOut(before);
        }
        time.put(answer);
        answer.put("printed", printed.toString(StandardCharsets.UTF_8));
    }

    private Produce() {}
}
