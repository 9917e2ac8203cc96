import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Admin's methods for producers and transactions. */
final class AdminTransactions extends Checks {
    private static final int TIMEOUT_MS = 600_000;

    static void run() {
        test("describe_transactions", AdminTransactions::describeTransactions);
        test("list_transactions", AdminTransactions::listTransactions);
        test("abort_transaction", AdminTransactions::abortTransaction);
        test("fence_producers", AdminTransactions::fenceProducers);
    }

    private static KafkaProducer<String, String> initialized(String id) {
        var producer = producer("transactional.id", id, "transaction.timeout.ms", String.valueOf(TIMEOUT_MS));
        producer.initTransactions();
        return producer;
    }

    private static void begin(KafkaProducer<String, String> producer, TopicPartition partition, String value)
        throws Exception {
        producer.beginTransaction();
        producer.send(new ProducerRecord<>(partition.topic(), value)).get();
    }

    private static TransactionDescription awaitState(String id, TransactionState state) throws Exception {
        return await(() -> {
            var description = admin.describeTransactions(List.of(id)).description(id).get();
            equal(description.state(), state);
            return description;
        });
    }

    private static ProducerState producerState(TopicPartition partition, long id) throws Exception {
        var producers = admin.describeProducers(List.of(partition)).partitionResult(partition).get().activeProducers();
        return only(producers.stream().filter(producer -> producer.producerId() == id).toList());
    }

    private static void awaitCommitted(TopicPartition partition, String... expected) throws Exception {
        var settings = settings("isolation.level", "read_committed", "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(List.of(partition));
            var values = new ArrayList<String>();
            eventually(() -> {
                consumer.poll(POLL).forEach(record -> values.add(record.value()));
                equal(values, List.of(expected));
            });
        }
    }

    private static void describeTransactions() throws Exception {
        var partition = createTopic("described", 1);
        fails(admin.describeTransactions(List.of("described")).all(), TransactionalIdNotFoundException.class);
        produce(partition, "a", "b");
        var plain = await(
            () -> only(admin.describeProducers(List.of(partition)).partitionResult(partition).get().activeProducers()));
        equal(List.of(plain.producerEpoch(), plain.lastSequence()), List.of(0, 1));
        check(plain.coordinatorEpoch().isEmpty() && plain.currentTransactionStartOffset().isEmpty(), plain);

        long before = System.currentTimeMillis();
        try (var producer = initialized("described")) {
            var empty = awaitState("described", TransactionState.EMPTY);
            equal(empty.transactionTimeoutMs(), (long) TIMEOUT_MS);
            equal(empty.topicPartitions(), Set.of());
            check(brokerIds().contains(empty.coordinatorId()), empty);

            begin(producer, partition, "c");
            var ongoing = awaitState("described", TransactionState.ONGOING);
            equal(ongoing.topicPartitions(), Set.of(partition));
            check(ongoing.transactionStartTimeMs().orElse(0) >= before, ongoing);
            eventually(() -> {
                equal(
                    producerState(partition, ongoing.producerId()).currentTransactionStartOffset(), OptionalLong.of(2));
            });
            var committed = new ListOffsetsOptions(IsolationLevel.READ_COMMITTED);
            eventually(() -> {
                var offsets = admin.listOffsets(Map.of(partition, OffsetSpec.latest()), committed).all().get();
                equal(offsets.get(partition).offset(), 2L);
            });

            producer.commitTransaction();
            equal(awaitState("described", TransactionState.COMPLETE_COMMIT).topicPartitions(), Set.of());
            eventually(() -> {
                var state = producerState(partition, ongoing.producerId());
                check(state.coordinatorEpoch().isPresent() && state.currentTransactionStartOffset().isEmpty(), state);
            });
            begin(producer, partition, "d");
            producer.abortTransaction();
            awaitState("described", TransactionState.COMPLETE_ABORT);
        }
    }

    private static void awaitListed(ListTransactionsOptions options, String... ids) throws Exception {
        eventually(() -> {
            var listed = admin.listTransactions(options).all().get().stream().map(TransactionListing::transactionalId);
            equal(listed.filter(id -> id.startsWith("listed-")).sorted().toList(), List.of(ids));
        });
    }

    private static void listTransactions() throws Exception {
        var partition = createTopic("listed", 1);
        try (var first = initialized("listed-1"); var second = initialized("listed-2")) {
            begin(first, partition, "a");
            first.commitTransaction();
            begin(second, partition, "b");
            long producerId = awaitState("listed-1", TransactionState.COMPLETE_COMMIT).producerId();
            awaitListed(new ListTransactionsOptions(), "listed-1", "listed-2");
            awaitListed(new ListTransactionsOptions().filterStates(List.of(TransactionState.ONGOING)), "listed-2");
            awaitListed(new ListTransactionsOptions().filterProducerIds(List.of(producerId)), "listed-1");
            awaitListed(new ListTransactionsOptions().filterOnDuration(1), "listed-1", "listed-2");
            awaitListed(new ListTransactionsOptions().filterOnDuration(Duration.ofDays(1).toMillis()));
            awaitListed(new ListTransactionsOptions().filterOnTransactionalIdPattern("l.*-2"), "listed-2");
            fails(admin.listTransactions(new ListTransactionsOptions().filterOnTransactionalIdPattern("(")).all(),
                InvalidRegularExpression.class);
            second.abortTransaction();
        }
    }

    private static void abortTransaction() throws Exception {
        var partition = createTopic("aborted", 1);
        try (var producer = initialized("aborted")) {
            begin(producer, partition, "committed");
            producer.commitTransaction();
            begin(producer, partition, "hanging");
            produce(partition, "blocked");
            awaitCommitted(partition, "committed");
            long id = awaitState("aborted", TransactionState.ONGOING).producerId();
            var state = await(() -> producerState(partition, id));
            var spec = new AbortTransactionSpec(
                partition, id, (short) state.producerEpoch(), state.coordinatorEpoch().getAsInt());
            admin.abortTransaction(spec).all().get();
            awaitCommitted(partition, "committed", "blocked");
        }
    }

    private static void fenceProducers() throws Exception {
        var partition = createTopic("fenced", 1);
        try (var fenced = initialized("fenced"); var terminated = initialized("terminated")) {
            begin(fenced, partition, "a");
            begin(terminated, partition, "b");
            produce(partition, "blocked");
            var before = awaitState("fenced", TransactionState.ONGOING);
            var result = admin.fenceProducers(List.of("fenced"));
            equal(result.producerId("fenced").get(), before.producerId());
            check(result.epochId("fenced").get() > before.producerEpoch(), "the epoch has not risen");
            admin.forceTerminateTransaction("terminated").result().get();
            awaitCommitted(partition, "blocked");
            for (var producer : List.of(fenced, terminated)) {
                try {
                    producer.commitTransaction();
                    throw new AssertionError("a fenced producer has committed");
                } catch (ProducerFencedException expected) {
                    producer.close(Duration.ZERO);
                }
            }
        }
    }
}
