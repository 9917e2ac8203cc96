import io.debezium.engine.ChangeEvent;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.io.BufferedReader;
import java.io.BufferedWriter;
import java.io.FileWriter;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.io.Writer;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.CompletableFuture;

/**
 * Runs Debezium's engine on PostgreSQL and writes its events to a file: {@code Capture.java FILE [SETTING=VALUE...]}
 *
 * <p>Each line of the input is a number of events. The program starts a new engine, writes that many events as lines of
 * {@code [key,value]}, stops the engine, and prints the nanoseconds from the first batch to the end of the last. So the
 * time includes no start-up, and later runs use the code that the JVM has compiled in earlier ones.
 */
public final class Capture implements DebeziumEngine.ChangeConsumer<ChangeEvent<String, String>> {
    private final Writer output;
    private final CompletableFuture<Long> nanoseconds = new CompletableFuture<>();
    private long remaining;
    private Long start;

    private Capture(Writer output, long events) {
        this.output = output;
        this.remaining = events;
    }

    public static void main(String[] arguments) throws Exception {
        var settings = new Properties();
        settings.put("name", "peer");
        settings.put("topic.prefix", "peer");
        settings.put("connector.class", "io.debezium.connector.postgresql.PostgresConnector");
        settings.put("plugin.name", "pgoutput");
        settings.put("offset.storage", "org.apache.kafka.connect.storage.MemoryOffsetBackingStore");
        // These make the events as similar to Headwater's as Debezium allows.
        settings.put("converter.schemas.enable", "false");
        settings.put("decimal.handling.mode", "string");
        settings.put("time.precision.mode", "isostring");
        settings.put("interval.handling.mode", "string");
        settings.put("tombstones.on.delete", "false");
        settings.put("skipped.operations", "none");
        for (String argument : List.of(arguments).subList(1, arguments.length)) {
            String[] setting = argument.split("=", 2);
            settings.put(setting[0], setting[1]);
        }

        // Debezium's log goes to the standard output too.
        var results = System.out;
        System.setOut(System.err);
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            try (var output = new BufferedWriter(new FileWriter(arguments[0], StandardCharsets.UTF_8), 1 << 16)) {
                results.println(new Capture(output, Long.parseLong(line)).run(settings));
            } catch (Exception error) {
                error.printStackTrace();
                System.exit(1);
            }
        }
        System.exit(0);
    }

    private long run(Properties settings) throws Exception {
        DebeziumEngine.CompletionCallback onEnd =
                (isSuccess, message, error) -> nanoseconds.completeExceptionally(new IOException(message, error));
        try (var engine = DebeziumEngine.create(Json.class).using(settings).using(onEnd).notifying(this).build()) {
            new Thread(engine).start();
            return nanoseconds.get();
        }
    }

    @Override
    public void handleBatch(
            List<ChangeEvent<String, String>> events,
            DebeziumEngine.RecordCommitter<ChangeEvent<String, String>> committer)
            throws InterruptedException {
        if (events.isEmpty()) {
            return;
        }
        if (start == null) {
            start = System.nanoTime();
        }
        try {
            for (var event : events) {
                output.append('[').append(event.key()).append(',').append(event.value()).append("]\n");
            }
            output.flush();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        // The last event's offset covers the whole batch.
        committer.markProcessed(events.get(events.size() - 1));
        committer.markBatchFinished();
        remaining -= events.size();
        if (remaining <= 0) {
            nanoseconds.complete(System.nanoTime() - start);
        }
    }
}
