import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.admin.AlterConfigOp.OpType;
import org.apache.kafka.clients.admin.ConfigEntry.ConfigSource;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.*;

/** Admin's methods for topics, records, settings and replicas. */
final class AdminTopics extends Checks {
    static void run() {
        test("topics", AdminTopics::topics);
        test("invalid_topics", AdminTopics::invalidTopics);
        test("offsets_and_record_deletion", AdminTopics::records);
        test("topic_configs", AdminTopics::topicConfigs);
        test("config_resources", AdminTopics::configResources);
        test("log_dirs", AdminTopics::logDirs);
        test("elections", AdminTopics::elections);
        test("reassignments", AdminTopics::reassignments);
    }

    private static TopicDescription describeTopic(String name) throws Exception {
        return admin.describeTopics(List.of(name)).allTopicNames().get().get(name);
    }

    private static void topics() throws Exception {
        var brokers = brokerIds();
        var topic = new NewTopic("__mine", 2, (short) brokers.size()).configs(Map.of("retention.ms", "3600000"));
        var created = admin.createTopics(List.of(topic));
        var id = created.topicId("__mine").get();
        equal(created.numPartitions("__mine").get(), 2);
        equal(created.replicationFactor("__mine").get(), brokers.size());
        equal(created.config("__mine").get().get("retention.ms").source(), ConfigSource.DYNAMIC_TOPIC_CONFIG);
        fails(admin.createTopics(List.of(topic)).all(), TopicExistsException.class);

        eventually(() -> equal(setOf(admin.listTopics().listings().get(), TopicListing::topicId), Set.of(id)));
        admin.createPartitions(Map.of("__mine", NewPartitions.increaseTo(3))).all().get();
        fails(admin.createPartitions(Map.of("__mine", NewPartitions.increaseTo(3))).all(),
            InvalidPartitionsException.class);
        eventually(() -> {
            var byId = admin.describeTopics(TopicCollection.ofTopicIds(List.of(id))).allTopicIds().get().get(id);
            for (var description : List.of(byId, describeTopic("__mine"))) {
                equal(List.of(description.name(), description.topicId(), description.isInternal()),
                    List.of("__mine", id, false));
                equal(description.partitions().size(), 3);
                for (var partition : description.partitions()) {
                    equal(setOf(partition.replicas(), Node::id), brokers);
                    equal(setOf(partition.isr(), Node::id), brokers);
                    check(partition.leader() != null && brokers.contains(partition.leader().id()), partition);
                }
            }
        });

        var ids = TopicCollection.ofTopicIds(List.of(id));
        admin.deleteTopics(ids).all().get();
        eventually(() -> fails(admin.describeTopics(ids).allTopicIds(), UnknownTopicIdException.class));
        eventually(() -> {
            fails(admin.describeTopics(List.of("__mine")).allTopicNames(), UnknownTopicOrPartitionException.class);
        });
        fails(admin.deleteTopics(ids).all(), UnknownTopicIdException.class);
        fails(admin.deleteTopics(List.of("__mine")).all(), UnknownTopicOrPartitionException.class);
    }

    private static void invalidTopics() throws Exception {
        short tooMany = (short) (addresses().size() + 1);
        var topics = List.of(new NewTopic("x".repeat(250), 1, (short) 1), new NewTopic("partitions", 0, (short) 1),
            new NewTopic("replicas", 1, tooMany),
            new NewTopic("config", 1, (short) 1).configs(Map.of("no.such.config", "1")));
        var results = admin.createTopics(topics).values();
        fails(results.get("x".repeat(250)), InvalidTopicException.class);
        fails(results.get("partitions"), InvalidPartitionsException.class);
        fails(results.get("replicas"), InvalidReplicationFactorException.class);
        fails(results.get("config"), InvalidConfigurationException.class);
        admin.createTopics(List.of(new NewTopic("dry-run", 1, (short) 1)), new CreateTopicsOptions().validateOnly(true))
            .all()
            .get();
        fails(admin.deleteTopics(List.of("dry-run")).all(), UnknownTopicOrPartitionException.class);
    }

    private static long offset(TopicPartition partition, OffsetSpec spec) throws Exception {
        return admin.listOffsets(Map.of(partition, spec)).partitionResult(partition).get().offset();
    }

    private static void records() throws Exception {
        var partition = createTopic("records", 1);
        long now = System.currentTimeMillis();
        try (var producer = producer()) {
            for (long age : new long[] {500, 400, 100, 300, 200}) {
                producer.send(new ProducerRecord<>("records", 0, now - age, null, "value")).get();
            }
        }
        eventually(() -> equal(offset(partition, OffsetSpec.latest()), 5L));
        equal(offset(partition, OffsetSpec.earliest()), 0L);
        equal(offset(partition, OffsetSpec.maxTimestamp()), 2L);
        equal(offset(partition, OffsetSpec.forTimestamp(now - 450)), 1L);
        equal(offset(partition, OffsetSpec.forTimestamp(now)), -1L);
        equal(offset(partition, OffsetSpec.latestTiered()), -1L);

        var deleted = admin.deleteRecords(Map.of(partition, RecordsToDelete.beforeOffset(3)));
        equal(deleted.lowWatermarks().get(partition).get().lowWatermark(), 3L);
        eventually(() -> equal(offset(partition, OffsetSpec.earliest()), 3L));
        equal(offset(partition, OffsetSpec.earliestLocal()), 3L);
        fails(admin.deleteRecords(Map.of(partition, RecordsToDelete.beforeOffset(20))).all(),
            OffsetOutOfRangeException.class);
    }

    private static void awaitConfig(ConfigResource resource, String name, String value, ConfigSource source)
        throws Exception {
        eventually(() -> {
            var entry = describe(resource, name);
            equal(entry.value() + " from " + entry.source(), value + " from " + source);
        });
    }

    private static void topicConfigs() throws Exception {
        var topic = new ConfigResource(ConfigResource.Type.TOPIC, createTopic("configs", 1).topic());
        awaitConfig(topic, "cleanup.policy", "delete", ConfigSource.DEFAULT_CONFIG);
        var values = Map.of("message.timestamp.type", "LogAppendTime", "compression.type", "lz4", "min.insync.replicas",
            "1", "segment.ms", "600000");
        for (var value : values.entrySet()) {
            alter(topic, OpType.SET, value.getKey(), value.getValue()).get();
            awaitConfig(topic, value.getKey(), value.getValue(), ConfigSource.DYNAMIC_TOPIC_CONFIG);
        }
        alter(topic, OpType.APPEND, "cleanup.policy", "compact").get();
        awaitConfig(topic, "cleanup.policy", "delete,compact", ConfigSource.DYNAMIC_TOPIC_CONFIG);
        alter(topic, OpType.SUBTRACT, "cleanup.policy", "delete").get();
        awaitConfig(topic, "cleanup.policy", "compact", ConfigSource.DYNAMIC_TOPIC_CONFIG);
        alter(topic, OpType.DELETE, "compression.type", null).get();
        awaitConfig(topic, "compression.type", "producer", ConfigSource.DEFAULT_CONFIG);

        fails(alter(topic, OpType.SET, "min.cleanable.dirty.ratio", "1.1"), InvalidConfigurationException.class);
        fails(alter(topic, OpType.APPEND, "compression.type", "gzip"), InvalidConfigurationException.class);
        var unknown = new ConfigResource(ConfigResource.Type.TOPIC, "unknown");
        fails(admin.describeConfigs(List.of(unknown)).all(), UnknownTopicOrPartitionException.class);
        var invalid = new ConfigResource(ConfigResource.Type.TOPIC, "(invalid topic)");
        fails(admin.describeConfigs(List.of(invalid)).all(), InvalidTopicException.class);
    }

    private static void configResources() throws Exception {
        var topic = new ConfigResource(ConfigResource.Type.TOPIC, createTopic("resource", 1).topic());
        var group = new ConfigResource(ConfigResource.Type.GROUP, "configured");
        alter(group, OpType.SET, "consumer.session.timeout.ms", "50000").get();
        awaitConfig(group, "consumer.session.timeout.ms", "50000", ConfigSource.DYNAMIC_GROUP_CONFIG);
        fails(alter(group, OpType.SET, "consumer.session.timeout.ms", "5"), InvalidConfigurationException.class);

        var brokers = setOf(brokerIds(), id -> new ConfigResource(ConfigResource.Type.BROKER, id.toString()));
        eventually(() -> {
            var all = admin.listConfigResources().all().get();
            check(all.contains(topic) && all.contains(group) && all.containsAll(brokers), all);
            var chosen =
                admin.listConfigResources(Set.of(ConfigResource.Type.BROKER), new ListConfigResourcesOptions());
            equal(Set.copyOf(chosen.all().get()), brokers);
        });
        for (var broker : brokers) {
            equal(describe(broker, "node.id").value(), broker.name());
        }
    }

    private static void logDirs() throws Exception {
        var partition = createTopic("directories", 1);
        produce(partition, "x".repeat(1000));
        for (int broker : brokerIds()) {
            var path = await(() -> {
                var directory =
                    only(admin.describeLogDirs(List.of(broker)).allDescriptions().get().get(broker).entrySet());
                var description = directory.getValue();
                equal(description.error(), null);
                check(description.totalBytes().orElse(-1) >= description.usableBytes().orElse(0), description);
                var replica = description.replicaInfos().get(partition);
                check(replica.size() > 1000 && replica.offsetLag() == 0 && !replica.isFuture(), replica);
                return directory.getKey();
            });
            check(path.startsWith("/"), "the path " + path + " is not absolute");
            var replica = new TopicPartitionReplica("directories", 0, broker);
            var info = admin.describeReplicaLogDirs(List.of(replica)).all().get().get(replica);
            equal(info.getCurrentReplicaLogDir(), path);
            equal(info.getFutureReplicaLogDir(), null);
            admin.alterReplicaLogDirs(Map.of(replica, path)).all().get();
            fails(admin.alterReplicaLogDirs(Map.of(replica, path + "/other")).all(), LogDirNotFoundException.class);
        }
    }

    private static void elections() throws Exception {
        var partition = createTopic("elections", 1);
        var unknown = Set.of(new TopicPartition("elections", 1), new TopicPartition("unknown", 0));
        for (var type : ElectionType.values()) {
            eventually(() -> {
                var result = admin.electLeaders(type, Set.of(partition)).partitions().get().get(partition);
                equal(result.map(Object::getClass), Optional.of(ElectionNotNeededException.class));
            });
            var results = admin.electLeaders(type, unknown).partitions().get();
            equal(results.keySet(), unknown);
            equal(setOf(results.values(), result -> result.orElseThrow().getClass()),
                Set.of(UnknownTopicOrPartitionException.class));
        }
        // An election for all partitions reports only those that needed one.
        eventually(() -> equal(admin.electLeaders(ElectionType.PREFERRED, null).partitions().get(), Map.of()));
        eventually(() -> {
            var info = only(describeTopic("elections").partitions());
            equal(info.leader(), info.replicas().get(0));
        });
    }

    private static KafkaFuture<Void> reassign(TopicPartition partition, List<Integer> replicas) {
        var target = Optional.ofNullable(replicas).map(NewPartitionReassignment::new);
        return admin.alterPartitionReassignments(Map.of(partition, target)).all();
    }

    private static void reassignments() throws Exception {
        var partition = createTopic("reassignments", 1);
        var replicas =
            await(() -> only(describeTopic("reassignments").partitions()).replicas().stream().map(Node::id).toList());
        var unknown = new TopicPartition("unknown", 0);
        reassign(partition, replicas).get();
        equal(admin.listPartitionReassignments().reassignments().get(), Map.of());
        equal(admin.listPartitionReassignments(Set.of(partition, unknown)).reassignments().get(), Map.of());
        fails(reassign(partition, null), NoReassignmentInProgressException.class);
        fails(reassign(unknown, replicas), UnknownTopicOrPartitionException.class);
        fails(reassign(partition, List.of(999)), InvalidReplicaAssignmentException.class);
        fails(reassign(partition, List.of(replicas.get(0), replicas.get(0))), InvalidReplicaAssignmentException.class);
    }
}
