import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.InvalidRecordStateException;

/**
 * Tests {@link KafkaShareConsumer}. The argument lists the addresses of all brokers.
 *
 * <p>The expected results are those of KIP-932 and Kafka 4.3's ShareConsumerTest. A change of leader releases the
 * records that consumers hold, so the exact delivery counts are checked only on a standalone broker.
 */
final class ShareConsumers extends Checks {
    public static void main(String[] arguments) throws Exception {
        bootstrap = arguments[0];
        admin = Admin.create(settings());
        var tests = new LinkedHashMap<String, Body>();
        tests.put("implicit_acknowledgement", ShareConsumers::implicitAcknowledgement);
        tests.put("new_group_starts_at_the_end", ShareConsumers::newGroupStartsAtTheEnd);
        tests.put("accept_release_reject", ShareConsumers::acceptReleaseReject);
        tests.put("delivery_count_limit", ShareConsumers::deliveryCountLimit);
        tests.put("close_releases_records", ShareConsumers::closeReleasesRecords);
        tests.put("lock_timeout", ShareConsumers::lockTimeout);
        // These tests mostly wait, and each has its own topic and group.
        var threads =
            tests.entrySet().stream().map(test -> new Thread(() -> test(test.getKey(), test.getValue()))).toList();
        threads.forEach(Thread::start);
        for (var thread : threads) {
            thread.join();
        }
        test("restart", ShareConsumers::restart);
        exit();
    }

    private static boolean isStandalone() {
        return addresses().size() == 1;
    }

    /** Creates a topic with these records, and a group of the same name that starts at the first. */
    private static TopicPartition createQueue(String name, String... values) throws Exception {
        var partition = createTopic(name, 1);
        configureGroup(name, "share.auto.offset.reset", "earliest");
        produce(partition, values);
        return partition;
    }

    private static int deliveryCount(ConsumerRecord<String, String> record) {
        return record.deliveryCount().orElseThrow();
    }

    private static void checkCount(ConsumerRecord<String, String> record, int expected) {
        check(isStandalone() ? deliveryCount(record) == expected : deliveryCount(record) >= 1,
            record + ", expected delivery " + expected);
    }

    private static ConsumerRecord<String, String> take(KafkaShareConsumer<String, String> consumer) throws Exception {
        return await(() -> {
            var records = new ArrayList<ConsumerRecord<String, String>>();
            consumer.poll(POLL).forEach(records::add);
            return only(records);
        });
    }

    /** Sends the acknowledgements, and returns whether the broker took them. It must, unless a leader can change. */
    private static boolean commit(KafkaShareConsumer<String, String> consumer) {
        var errors = consumer.commitSync().values().stream().flatMap(Optional::stream).toList();
        check(errors.isEmpty() || !isStandalone(), errors);
        return errors.isEmpty();
    }

    private interface Decision {
        AcknowledgeType decide(ConsumerRecord<String, String> record);
    }

    /**
     * Acknowledges records until the group's start offset is `end`, and returns each delivery as VALUE/COUNT, sorted.
     */
    private static List<String> drain(TopicPartition partition, long end, Decision decision) throws Exception {
        var deliveries = new ArrayList<String>();
        try (var consumer = shareConsumer(partition.topic(), partition.topic(), "explicit")) {
            eventually(() -> {
                for (var record : consumer.poll(POLL)) {
                    deliveries.add(record.value() + "/" + deliveryCount(record));
                    consumer.acknowledge(record, decision.decide(record));
                }
                commit(consumer);
                var info = shareOffsets(partition.topic()).get(partition);
                check(info != null && info.startOffset() == end, "found " + info + " after " + deliveries);
            });
        }
        Collections.sort(deliveries);
        return deliveries;
    }

    private static void checkDeliveries(List<String> found, String... expected) {
        if (isStandalone()) {
            equal(found, List.of(expected));
        }
        equal(setOf(found, delivery -> delivery.split("/")[0]),
            setOf(List.of(expected), delivery -> delivery.split("/")[0]));
    }

    private static void implicitAcknowledgement() throws Exception {
        var partition = createQueue("implicit", "a");
        try (var consumer = shareConsumer("implicit", "implicit", "implicit")) {
            var record = take(consumer);
            equal(List.of(record.value(), record.offset()), List.of("a", 0L));
            checkCount(record, 1);
            equal(consumer.acquisitionLockTimeoutMs(), Optional.of(30_000));
            // The next fetch carries the acknowledgement.
            eventually(() -> {
                consumer.poll(POLL);
                equal(shareOffsets("implicit").get(partition).startOffset(), 1L);
            });
        }
    }

    private static void newGroupStartsAtTheEnd() throws Exception {
        var partition = createTopic("latest", 1);
        produce(partition, "old");
        try (var consumer = shareConsumer("latest", "latest", "implicit")) {
            eventually(() -> {
                if (!consumer.poll(POLL).isEmpty()) {
                    throw new IllegalStateException("the old record was delivered");
                }
                var info = shareOffsets("latest").get(partition);
                check(info != null && info.startOffset() == 1, info);
            });
            produce(partition, "new");
            equal(take(consumer).value(), "new");
        }
    }

    private static void acceptReleaseReject() throws Exception {
        var partition = createQueue("types", "accept", "release", "reject");
        var deliveries = drain(partition, 3, record -> {
            var type = AcknowledgeType.valueOf(record.value().toUpperCase(Locale.ROOT));
            return type == AcknowledgeType.RELEASE && deliveryCount(record) > 1 ? AcknowledgeType.ACCEPT : type;
        });
        checkDeliveries(deliveries, "accept/1", "reject/1", "release/1", "release/2");
    }

    private static void deliveryCountLimit() throws Exception {
        configureGroup("limit", "share.delivery.count.limit", "5");
        var partition = createQueue("limit", "poison");
        checkDeliveries(drain(partition, 1, record -> AcknowledgeType.RELEASE), "poison/1", "poison/2", "poison/3",
            "poison/4", "poison/5");
    }

    private static void closeReleasesRecords() throws Exception {
        var partition = createQueue("closed", "a");
        try (var consumer = shareConsumer("closed", "closed", "explicit")) {
            checkCount(take(consumer), 1);
        }
        checkDeliveries(drain(partition, 1, record -> AcknowledgeType.ACCEPT), "a/2");
    }

    private static void lockTimeout() throws Exception {
        configureGroup("timeout", "share.record.lock.duration.ms", "15000");
        var partition = createQueue("timeout", "a");
        try (var slow = shareConsumer("timeout", "timeout", "explicit");
            var other = shareConsumer("timeout", "timeout", "explicit")) {
            long start = System.nanoTime();
            var first = take(slow);
            equal(slow.acquisitionLockTimeoutMs(), Optional.of(15_000));
            var second = take(other);
            // The slow consumer may have had another fetch in flight, which then held the record for a second period.
            int expiries = deliveryCount(second) - 1;
            var held = Duration.ofNanos(System.nanoTime() - start);
            check(!isStandalone() || expiries >= 1 && held.toMillis() >= 15_000L * expiries,
                expiries + " locks expired in " + held);

            slow.acknowledge(first, AcknowledgeType.ACCEPT);
            var late = only(slow.commitSync().values());
            check(isStandalone() ? late.orElse(null) instanceof InvalidRecordStateException : late.isPresent(),
                "the late acknowledgement gave " + late);
            other.acknowledge(second, AcknowledgeType.ACCEPT);
            if (commit(other)) {
                awaitStartOffset("timeout", partition, 1);
            }
        }
    }

    /**
     * Acknowledgements above the start offset, and the delivery counts of released records, survive SIGKILL of all
     * brokers.
     */
    private static void restart() throws Exception {
        var partition = createQueue("restart", "released");
        produce(partition, "accepted", "rejected");
        var finished = new HashSet<String>();
        try (var consumer = shareConsumer("restart", "restart", "explicit")) {
            eventually(() -> {
                var values = new ArrayList<String>();
                for (var record : consumer.poll(POLL)) {
                    values.add(record.value());
                    consumer.acknowledge(record, switch (record.value()) {
                        case "accepted" -> AcknowledgeType.ACCEPT;
                        case "rejected" -> AcknowledgeType.REJECT;
                        default -> AcknowledgeType.RELEASE;
                    });
                }
                if (commit(consumer)) {
                    finished.addAll(values);
                }
                equal(finished, Set.of("released", "accepted", "rejected"));
            });
        }
        for (var action : List.of("kill", "start")) {
            for (var address : addresses()) {
                control(action, address);
            }
        }
        var deliveries = drain(partition, 3, record -> AcknowledgeType.ACCEPT);
        check(!deliveries.isEmpty() && deliveries.stream().allMatch(delivery -> delivery.matches("released/[2-5]")),
            deliveries);
    }
}
