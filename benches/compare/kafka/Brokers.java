// Compares Headwater with Apache Kafka, through Kafka's Java client with its default settings (acks=all, idempotent).
//
//     tests/interop/run java      # once: fetches kafka-clients into target/interop/java
//     java -cp 'target/interop/java/*' benches/compare/kafka/Brokers.java HEADWATER KAFKA REPLICAS [ROUNDS [WARM_UP_ROUNDS]]
//
// HEADWATER and KAFKA are the addresses of brokers or clusters that run on this machine. There are three sides, each with a topic of
// three partitions and REPLICAS replicas: Headwater, which fsyncs before it acknowledges; Kafka with its defaults, which does not;
// and Kafka with flush.messages=1, which does. Each round measures all sides, and they take turns to go first.
//
// A stream is sent for a fixed time, which ends with its last acknowledgement. A consumer then reads it from the page cache, and must
// get as many records. Single sends use linger.ms=0, and wait for each acknowledgement. The file systems are synced after each
// measurement. The warm-up rounds give the JIT compilers of the client and of Kafka the same work. Standard error has every
// round, so that you can see whether the figures still rise.

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.IntToDoubleFunction;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class Brokers {
    static final int PARTITIONS = 3;
    static final long SEND_NANOSECONDS = 1_000_000_000;
    static final List<String> ROWS =
        List.of("Stream of 100 B", "Reading 100 B", "Stream of 1 KiB", "Reading 1 KiB", "Single sends of 100 B");

    public static void main(String[] arguments) throws Exception {
        if (arguments.length < 3) {
            System.err.println("usage: Brokers.java HEADWATER KAFKA REPLICAS [ROUNDS [WARM_UP_ROUNDS]]");
            System.exit(2);
        }
        short replicas = Short.parseShort(arguments[2]);
        int rounds = arguments.length > 3 ? Integer.parseInt(arguments[3]) : 5;
        int warmUp = arguments.length > 4 ? Integer.parseInt(arguments[4]) : 15;
        try (var ours = new Side(arguments[0], "headwater", replicas, Map.of());
             var cached = new Side(arguments[1], "kafka", replicas, Map.of());
             var synced = new Side(arguments[1], "kafka-fsync", replicas, Map.of("flush.messages", "1"))) {
            for (int round = -warmUp; round < rounds; round++) {
                for (int turn = 0; turn < 3; turn++) {
                    Side side = List.of(ours, cached, synced).get(Math.floorMod(round + turn, 3));
                    // Headwater has no JIT compiler, so one warm-up round is enough.
                    if (side == ours && round < -1) continue;
                    List<Double> rates = side.measure();
                    System.err.println(round + " " + side.topic + " " + rates.stream().map(Math::round).toList());
                    if (round >= 0) side.rounds.add(rates);
                }
            }
            System.out.println("| Work | Headwater, k/s | Kafka, k/s | × | Kafka with fsync, k/s | × |\n|---|--:|--:|--:|--:|--:|");
            IntStream.range(0, ROWS.size()).forEach(row -> {
                List<String> cells = new ArrayList<>(List.of(ROWS.get(row), spread(rounds, at -> ours.rate(at, row) / 1e3)));
                for (Side peer : List.of(cached, synced)) {
                    cells.add(spread(rounds, at -> peer.rate(at, row) / 1e3));
                    cells.add(spread(rounds, at -> ours.rate(at, row) / peer.rate(at, row)));
                }
                System.out.println("| " + String.join(" | ", cells) + " |");
            });
        }
    }

    /** Formats the median and the range of one figure over the rounds. */
    static String spread(int rounds, IntToDoubleFunction figure) {
        double[] sorted = IntStream.range(0, rounds).mapToDouble(figure).sorted().toArray();
        double median = (sorted[(rounds - 1) / 2] + sorted[rounds / 2]) / 2;
        return String.format(Locale.ROOT, "%.2f (%.2f–%.2f)", median, sorted[0], sorted[rounds - 1]);
    }

    /** A topic on one of the brokers, with its clients. */
    static class Side implements AutoCloseable {
        final String topic;
        final Admin admin;
        final KafkaProducer<byte[], byte[]> streams;
        final KafkaProducer<byte[], byte[]> singles;
        final Map<String, Object> config;
        /** The records per second of each row, for each round. */
        final List<List<Double>> rounds = new ArrayList<>();

        Side(String address, String name, short replicas, Map<String, String> settings) throws Exception {
            topic = "bench-" + name;
            config = Map.of("bootstrap.servers", address);
            admin = Admin.create(config);
            admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, replicas).configs(settings))).all().get();
            var bytes = new ByteArraySerializer();
            streams = new KafkaProducer<>(config, bytes, bytes);
            singles = new KafkaProducer<>(Map.of("bootstrap.servers", address, "linger.ms", 0), bytes, bytes);
            for (int partition = 0; partition < PARTITIONS; partition++) {
                streams.send(new ProducerRecord<>(topic, partition, null, new byte[1])).get();
            }
        }

        double rate(int round, int row) {
            return rounds.get(round).get(row);
        }

        List<Double> measure() throws Exception {
            List<Double> rates = new ArrayList<>();
            for (int valueBytes : List.of(100, 1024)) {
                var bytes = new ByteArrayDeserializer();
                try (var consumer = new KafkaConsumer<>(config, bytes, bytes)) {
                    var partitions = IntStream.range(0, PARTITIONS).mapToObj(at -> new TopicPartition(topic, at)).toList();
                    consumer.assign(partitions);
                    consumer.endOffsets(partitions).forEach(consumer::seek);
                    long records = send(streams, valueBytes, rates);
                    rates.add(read(consumer, records));
                }
            }
            send(singles, 100, rates);
            return rates;
        }

        /** Sends for a fixed time, adds the rate to `rates`, and returns the number of records. */
        long send(KafkaProducer<byte[], byte[]> producer, int valueBytes, List<Double> rates) throws Exception {
            byte[] value = new byte[valueBytes];
            new Random(1).nextBytes(value);
            AtomicReference<Exception> failure = new AtomicReference<>();
            long records = 0;
            long start = System.nanoTime();
            for (; records % 64 != 0 || System.nanoTime() - start < SEND_NANOSECONDS; records++) {
                var ack = producer.send(new ProducerRecord<>(topic, value), (metadata, error) -> {
                    if (error != null) failure.set(error);
                });
                if (producer == singles) ack.get();
            }
            producer.flush();
            rates.add(records * 1e9 / (System.nanoTime() - start));
            if (failure.get() != null) throw failure.get();
            new ProcessBuilder("sync").start().waitFor();
            return records;
        }

        static double read(KafkaConsumer<byte[], byte[]> consumer, long records) {
            long start = System.nanoTime();
            for (long left = records; left != 0; ) {
                int count = consumer.poll(Duration.ofSeconds(30)).count();
                if (count == 0 || count > left) throw new IllegalStateException("got " + count + " records, with " + left + " left");
                left -= count;
            }
            return records * 1e9 / (System.nanoTime() - start);
        }

        @Override
        public void close() {
            streams.close();
            singles.close();
            admin.deleteTopics(List.of(topic));
            admin.close();
        }
    }
}
