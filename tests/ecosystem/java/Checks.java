import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.serialization.*;

/** Assertions, clients and node control for the test programs. harness.py starts them, and serves their requests. */
class Checks {
    static final Duration POLL = Duration.ofMillis(100);
    private static final Duration PATIENCE =
        Duration.ofSeconds(Long.parseLong(System.getenv().getOrDefault("PATIENCE", "120")));
    private static final BufferedReader HARNESS =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    private static final AtomicInteger FAILURES = new AtomicInteger();

    static String bootstrap;
    static Admin admin;

    interface Body {
        void run() throws Exception;
    }

    /** Runs a test and prints its result. A failure does not stop the other tests. */
    static void test(String name, Body body) {
        try {
            body.run();
            System.out.println("test " + name + " ... ok");
        } catch (Exception | AssertionError failure) {
            FAILURES.incrementAndGet();
            var report = new StringBuilder("error: " + name + ": " + failure);
            for (var frame : failure.getStackTrace()) {
                if (!frame.getClassName().contains(".")) {
                    report.append("\n    at ").append(frame);
                }
            }
            System.out.println(report + "\ntest " + name + " ... FAILED");
        }
    }

    static void exit() {
        System.exit(FAILURES.get() == 0 ? 0 : 1);
    }

    static void check(boolean condition, Object context) {
        if (!condition) {
            throw new AssertionError(String.valueOf(context));
        }
    }

    static void equal(Object found, Object expected) {
        check(Objects.equals(found, expected), "found " + found + ", expected " + expected);
    }

    /** Returns the failure of a future, which must have exactly this class. */
    static Throwable fails(Future<?> future, Class<? extends Throwable> expected) throws InterruptedException {
        var failure = failure(future);
        check(failure.getClass() == expected, "found " + failure + ", expected " + expected.getSimpleName());
        return failure;
    }

    static Throwable failure(Future<?> future) throws InterruptedException {
        try {
            throw new AssertionError("expected a failure, found " + future.get());
        } catch (ExecutionException failure) {
            return failure.getCause();
        }
    }

    /**
     * Repeats the body until its assertions hold. As in Kafka, a change reaches the nodes one after the other, and a
     * leader can change at any time.
     */
    static void eventually(Body body) throws Exception {
        await(() -> {
            body.run();
            return null;
        });
    }

    /** As {@link #eventually}, with a result. */
    static <T> T await(Callable<T> body) throws Exception {
        long deadline = System.nanoTime() + PATIENCE.toNanos();
        while (true) {
            try {
                return body.call();
            } catch (AssertionError | ExecutionException | RetriableException failure) {
                if (System.nanoTime() - deadline > 0) {
                    throw failure;
                }
                Thread.sleep(50);
            }
        }
    }

    static <T, R> Set<R> setOf(Collection<T> items, Function<T, R> field) {
        return items.stream().map(field).collect(Collectors.toSet());
    }

    static <T> T only(Collection<T> items) {
        check(items.size() == 1, "expected one item, found " + items);
        return items.iterator().next();
    }

    static List<String> addresses() {
        return List.of(bootstrap.split(","));
    }

    static String address(Node node) {
        return node.host() + ":" + node.port();
    }

    static Set<Integer> brokerIds() throws Exception {
        return await(() -> {
            var nodes = admin.describeCluster().nodes().get();
            equal(nodes.size(), addresses().size());
            return setOf(nodes, Node::id);
        });
    }

    /** Asks the harness to `kill` or `start` the node with this address. */
    static void control(String action, String address) throws IOException {
        System.out.println(action + " " + address);
        equal(HARNESS.readLine(), "done");
    }

    /** Returns the settings for a client, with the given names and values. */
    static Map<String, Object> settings(String... pairs) {
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", bootstrap));
        for (int index = 0; index < pairs.length; index += 2) {
            settings.put(pairs[index], pairs[index + 1]);
        }
        return settings;
    }

    static KafkaProducer<String, String> producer(String... pairs) {
        return new KafkaProducer<>(settings(pairs), new StringSerializer(), new StringSerializer());
    }

    static KafkaShareConsumer<String, String> shareConsumer(String group, String topic, String mode) {
        var settings = settings("group.id", group, "client.id", group + "-client", "share.acknowledgement.mode", mode);
        var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    /** Creates a topic, waits until every broker knows it, and returns its first partition. */
    static TopicPartition createTopic(String name, int partitions) throws Exception {
        admin.createTopics(List.of(new NewTopic(name, partitions, (short) addresses().size()))).all().get();
        var first = new TopicPartition(name, 0);
        for (int broker : brokerIds()) {
            eventually(() -> {
                var directories = admin.describeLogDirs(List.of(broker)).allDescriptions().get().get(broker);
                check(only(directories.values()).replicaInfos().containsKey(first), first + " is not on " + broker);
            });
        }
        return first;
    }

    static void produce(TopicPartition partition, String... values) throws Exception {
        try (var producer = producer()) {
            var sends = new ArrayList<Future<RecordMetadata>>();
            for (var value : values) {
                sends.add(producer.send(new ProducerRecord<>(partition.topic(), partition.partition(), null, value)));
            }
            for (var send : sends) {
                send.get();
            }
        }
    }

    static KafkaFuture<Void> alter(ConfigResource resource, AlterConfigOp.OpType operation, String name, String value) {
        var change = new AlterConfigOp(new ConfigEntry(name, value), operation);
        return admin.incrementalAlterConfigs(Map.of(resource, List.of(change))).all();
    }

    static ConfigEntry describe(ConfigResource resource, String name) throws Exception {
        var entry = admin.describeConfigs(List.of(resource)).all().get().get(resource).get(name);
        check(entry != null, resource + " has no " + name);
        return entry;
    }

    static void configureGroup(String group, String name, String value) throws Exception {
        var resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        alter(resource, AlterConfigOp.OpType.SET, name, value).get();
        eventually(() -> equal(describe(resource, name).value(), value));
    }

    static Map<TopicPartition, SharePartitionOffsetInfo> shareOffsets(String group) throws Exception {
        return admin.listShareGroupOffsets(Map.of(group, new ListShareGroupOffsetsSpec()))
            .partitionsToOffsetInfo(group)
            .get();
    }

    /** Waits until a share group has finished all records below `offset`, and no others. */
    static void awaitStartOffset(String group, TopicPartition partition, long offset) throws Exception {
        eventually(() -> {
            var info = shareOffsets(group).get(partition);
            check(info != null && info.startOffset() == offset, "found " + info + ", expected start offset " + offset);
        });
    }
}
