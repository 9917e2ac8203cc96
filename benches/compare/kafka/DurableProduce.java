// Measures what `acks=all` costs Kafka's Java producer on Headwater: its throughput with the default settings (acks=all,
// idempotent, 5 requests in flight) divided by its throughput with acks=1, and the bytes that reach the disk.
//
//     cargo build --release --features cli
//     tests/interop/run java      # once: fetches kafka-clients into target/interop/java
//     java -cp 'target/interop/java/*' benches/compare/kafka/DurableProduce.java target/release/headwater
//
// Each measurement starts `headwater serve` in an empty directory, writes one record to every partition, and then sends
// records for a fixed time and waits for the last acknowledgement. One JVM runs all of them, after a warm-up. Within a
// round, the two settings of a row run back to back, in an order that alternates, and their quotient is one sample.
//
// The disk bytes are the sectors that the block device has written (/sys/dev/block/*/stat) between the first timed record
// and the exit of the server after SIGTERM, divided by the bytes of the record values. They include the file system's
// metadata, the final close, and the writes of other processes, so the machine must be otherwise idle. Linux only.

import java.io.BufferedReader;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.ToDoubleFunction;
import java.util.stream.Stream;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class DurableProduce {
    static final String USAGE = """
        usage: DurableProduce.java [--rounds N] [--seconds S] [--warm-up S] [--rows REGEX] [--dir DIR] [--samples yes] HEADWATER...

          --rounds   Samples per row (default: 5)
          --seconds  Time for which one measurement sends records (default: 2)
          --warm-up  Time for which the JVM sends records before the first round (default: 20)
          --rows     Run only the rows whose name contains a match
          --dir      Directory for the server's data (default: target/compare)
          --samples  With `yes`, also print the two rates of each sample

        Several binaries are measured in the same rounds.""";
    static final String TOPIC = "bench";
    static final int LARGE_BATCH_BYTES = 1_000_000;

    /** A workload. Without keys, the producer fills one partition's batch at a time; with keys, it fills all at once. */
    record Row(int valueBytes, int partitions, boolean isKeyed, boolean hasLargeBatches) {
        String name() {
            return (valueBytes == 1024 ? "1 KiB" : valueBytes + " B")
                + (partitions == 1 ? ", 1 partition" : ", " + partitions + " partitions")
                + (isKeyed ? ", keyed" : "")
                + (hasLargeBatches ? ", 1 MB batches" : "");
        }
    }

    static final List<Row> ROWS = List.of(
        new Row(100, 1, false, false),
        new Row(1024, 1, false, false),
        new Row(100, 64, false, false),
        new Row(1024, 64, false, false),
        new Row(100, 64, true, false),
        new Row(1024, 1, false, true),
        new Row(1024, 64, false, true));

    record Measurement(double megabytesPerSecond, double diskBytesPerByte) {}

    record Sample(Measurement all, Measurement one) {}

    record Cell(Row row, String binary, List<Sample> samples) {}

    public static void main(String[] arguments) throws Exception {
        Map<String, String> options = new HashMap<>(
            Map.of("--rounds", "5", "--seconds", "2", "--warm-up", "20", "--rows", "", "--dir", "target/compare",
                "--samples", "no"));
        List<String> binaries = new ArrayList<>();
        for (int at = 0; at < arguments.length; at++) {
            if (options.containsKey(arguments[at]) && at + 1 < arguments.length) {
                options.put(arguments[at], arguments[++at]);
            } else {
                binaries.add(arguments[at]);
            }
        }
        List<Cell> cells = new ArrayList<>();
        for (Row row : ROWS) {
            if (row.name().matches(".*(" + options.get("--rows") + ").*")) {
                binaries.forEach(binary -> cells.add(new Cell(row, binary, new ArrayList<>())));
            }
        }
        if (cells.isEmpty() || binaries.stream().anyMatch(binary -> binary.startsWith("-"))) {
            System.err.println(USAGE);
            System.exit(2);
        }
        Path dir = Files.createDirectories(Path.of(options.get("--dir")));
        double seconds = Double.parseDouble(options.get("--seconds"));

        // The warm-up covers every row and setting, so that the JIT compiler has seen all paths.
        double warmUp = Double.parseDouble(options.get("--warm-up")) / (2 * ROWS.size());
        for (Row row : warmUp > 0 ? ROWS : List.<Row>of()) {
            measure(cells.get(0).binary, dir, row, false, warmUp);
            measure(cells.get(0).binary, dir, row, true, warmUp);
        }
        for (int round = 0; round < Integer.parseInt(options.get("--rounds")); round++) {
            for (Cell cell : cells) {
                boolean isDurableFirst = round % 2 == 0;
                Measurement first = measure(cell.binary, dir, cell.row, isDurableFirst, seconds);
                Measurement second = measure(cell.binary, dir, cell.row, !isDurableFirst, seconds);
                Sample sample = isDurableFirst ? new Sample(first, second) : new Sample(second, first);
                cell.samples.add(sample);
                if (options.get("--samples").equals("yes")) {
                    System.out.println("sample " + sample.all.megabytesPerSecond + " " + sample.one.megabytesPerSecond);
                }
            }
        }

        System.out.println("| Records | Server | `acks=all`, MB/s | `acks=1`, MB/s | `acks=all` ÷ `acks=1` "
            + "| Disk bytes per byte, `acks=all` | Disk bytes per byte, `acks=1` |");
        System.out.println("|---|---|--:|--:|--:|--:|--:|");
        for (Cell cell : cells) {
            System.out.println("| " + String.join(" | ", cell.row.name(), cell.binary,
                spread(cell, "%.0f", sample -> sample.all.megabytesPerSecond),
                spread(cell, "%.0f", sample -> sample.one.megabytesPerSecond),
                spread(cell, "%.2f", sample -> sample.all.megabytesPerSecond / sample.one.megabytesPerSecond),
                spread(cell, "%.2f", sample -> sample.all.diskBytesPerByte),
                spread(cell, "%.2f", sample -> sample.one.diskBytesPerByte)) + " |");
        }
    }

    /** Formats the median and the range of one figure over the rounds. */
    static String spread(Cell cell, String format, ToDoubleFunction<Sample> figure) {
        double[] sorted = cell.samples.stream().mapToDouble(figure).sorted().toArray();
        int last = sorted.length - 1;
        double median = (sorted[last / 2] + sorted[(last + 1) / 2]) / 2;
        return String.format(Locale.ROOT, format + " (" + format + "–" + format + ")", median, sorted[0], sorted[last]);
    }

    static Measurement measure(String binary, Path parent, Row row, boolean isDurable, double seconds) throws Exception {
        Path dir = Files.createTempDirectory(parent, "durable-produce");
        Process server = new ProcessBuilder(binary, "serve", "--dir", dir.toString(), "--listen", "127.0.0.1:0",
            "--create-topics", String.valueOf(row.partitions)).redirectError(ProcessBuilder.Redirect.INHERIT).start();
        try (BufferedReader output = server.inputReader()) {
            String listening = output.readLine();
            if (listening == null) throw new IOException(binary + " did not start");
            byte[] value = new byte[row.valueBytes];
            new Random(1).nextBytes(value);
            AtomicReference<Exception> failure = new AtomicReference<>();
            Callback check = (metadata, error) -> {
                if (error != null) failure.set(error);
            };
            long records = 0, nanoseconds;
            double writtenBefore;
            try (var producer = producer(listening.replace("listening ", ""), row, isDurable)) {
                for (int partition = 0; partition < row.partitions; partition++) {
                    producer.send(new ProducerRecord<>(TOPIC, partition, null, value), check);
                }
                producer.flush();
                new ProcessBuilder("sync", "--file-system", dir.toString()).start().waitFor();
                writtenBefore = bytesWritten(dir);
                long start = System.nanoTime();
                while (records % 64 != 0 || System.nanoTime() - start < seconds * 1e9) {
                    byte[] key = row.isKeyed ? ByteBuffer.allocate(4).putInt((int) records).array() : null;
                    producer.send(new ProducerRecord<>(TOPIC, key, value), check);
                    records++;
                }
                producer.flush();
                nanoseconds = System.nanoTime() - start;
            }
            if (failure.get() != null) throw failure.get();
            server.toHandle().destroy();
            if (server.waitFor() != 0) throw new IOException(binary + " did not close cleanly");
            double bytes = (double) records * row.valueBytes;
            return new Measurement(bytes * 1e3 / nanoseconds, (bytesWritten(dir) - writtenBefore) / bytes);
        } finally {
            server.destroyForcibly().waitFor();
            try (Stream<Path> files = Files.walk(dir)) {
                for (Path file : files.sorted(Comparator.reverseOrder()).toList()) Files.delete(file);
            }
        }
    }

    static KafkaProducer<byte[], byte[]> producer(String address, Row row, boolean isDurable) {
        // The topic is created on first use. The short backoff only shortens the wait for its metadata.
        Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", address, "retry.backoff.ms", 5));
        if (!isDurable) config.put("acks", "1");
        if (row.hasLargeBatches) config.put("batch.size", LARGE_BATCH_BYTES);
        return new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
    }

    /** Returns the number of bytes that the block device under `dir` has written since the machine started. */
    static double bytesWritten(Path dir) throws IOException {
        long device = (Long) Files.getAttribute(dir, "unix:dev");
        long major = device >> 8 & 0xfff, minor = device & 0xff | device >> 12 & 0xfff00;
        Path statistics = Path.of("/sys/dev/block/" + major + ":" + minor + "/stat");
        if (!Files.exists(statistics)) return Double.NaN; // overlayfs hides its device
        return 512 * Long.parseLong(Files.readString(statistics).trim().split(" +")[6]);
    }
}
