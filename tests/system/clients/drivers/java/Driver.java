import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.common.errors.InvalidProducerEpochException;
import org.apache.kafka.common.errors.ProducerFencedException;

/** Serves the requests of tests/system/clients/adapters/driver_process.py, one at a time, with the Java client. */
public final class Driver {
    static final ObjectMapper JSON = new ObjectMapper();

    /** A producer or a consumer. */
    interface Handle {
        /** Runs an operation and returns its result, or null if it has none. */
        JsonNode call(String op, JsonNode request, Driver driver) throws Exception;
    }

    private final Map<Integer, Handle> handles = new HashMap<>();
    private int lastHandle;

    public static void main(String[] args) throws IOException {
        PrintStream out = System.out;
        // Keep other output out of the stream of responses.
        System.setOut(System.err);
        Driver driver = new Driver();
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = in.readLine()) != null; ) {
            out.write((JSON.writeValueAsString(driver.answer(JSON.readTree(line))) + "\n")
                    .getBytes(StandardCharsets.UTF_8));
            out.flush();
        }
        // Not exit(): open clients do not need a clean shutdown.
        Runtime.getRuntime().halt(0);
    }

    private ObjectNode answer(JsonNode request) {
        ObjectNode answer = JSON.createObjectNode().put("id", request.get("id").asInt());
        try {
            answer.set("result", serve(request));
            answer.put("ok", true);
        } catch (Exception error) {
            error.printStackTrace();
            answer.put("ok", false);
            answer.putObject("error")
                    .put("class", error.getClass().getSimpleName())
                    .put("message", messages(error))
                    .put("fenced", fenced(error));
        }
        return answer;
    }

    private JsonNode serve(JsonNode request) throws Exception {
        String op = request.get("op").asText();
        switch (op) {
            case "producer":
                return opened(new ProducerCalls(request));
            case "consumer":
                return opened(new ConsumerCalls(request));
            case "close":
                return handles.remove(request.get("handle").asInt()).call(op, request, this);
            default:
                return handle(request.get("handle").asInt()).call(op, request, this);
        }
    }

    private JsonNode opened(Handle handle) {
        handles.put(++lastHandle, handle);
        return JSON.getNodeFactory().numberNode(lastHandle);
    }

    Handle handle(int number) {
        Handle handle = handles.get(number);
        if (handle == null) {
            throw new IllegalArgumentException("no handle " + number);
        }
        return handle;
    }

    /** Applies the request's `config`, which overrides all other settings. */
    static void configure(Map<String, Object> settings, JsonNode request) {
        JsonNode config = request.path("config");
        config.fieldNames().forEachRemaining(name -> settings.put(name, config.get(name).asText()));
    }

    private static String messages(Throwable error) {
        StringBuilder text = new StringBuilder(String.valueOf(error.getMessage()));
        for (Throwable cause = error.getCause(); cause != null; cause = cause.getCause()) {
            text.append(" <- ").append(cause.getClass().getSimpleName()).append(": ").append(cause.getMessage());
        }
        return text.toString();
    }

    /** A fenced producer's write fails with INVALID_PRODUCER_EPOCH, which the client rethrows until it aborts. */
    private static boolean fenced(Throwable error) {
        for (Throwable cause = error; cause != null; cause = cause.getCause()) {
            if (cause instanceof ProducerFencedException || cause instanceof InvalidProducerEpochException) {
                return true;
            }
        }
        return false;
    }
}
