import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.AclOperation;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Admin's methods for classic, consumer, share and Streams groups. */
final class AdminGroups extends Checks {
    private static final Set<AclOperation> GROUP_OPERATIONS = Set.of(AclOperation.READ, AclOperation.DESCRIBE,
        AclOperation.DELETE, AclOperation.DESCRIBE_CONFIGS, AclOperation.ALTER_CONFIGS);

    static void run() {
        test("classic_group", () -> consumerGroup(GroupType.CLASSIC, "range"));
        test("consumer_group", () -> consumerGroup(GroupType.CONSUMER, "uniform"));
        test("group_without_members", AdminGroups::groupWithoutMembers);
        test("share_group", AdminGroups::shareGroup);
        test("share_group_offsets", AdminGroups::shareGroupOffsets);
        test("streams_group_offsets", AdminGroups::streamsGroupOffsets);
    }

    private static GroupListing listing(String group, ListGroupsOptions options) throws Exception {
        return only(
            admin.listGroups(options).all().get().stream().filter(listed -> listed.groupId().equals(group)).toList());
    }

    private static ConsumerGroupDescription describeGroup(String group) throws Exception {
        var options = new DescribeConsumerGroupsOptions().includeAuthorizedOperations(true);
        return admin.describeConsumerGroups(List.of(group), options).all().get().get(group);
    }

    private static Map<TopicPartition, OffsetAndMetadata> offsets(String group) throws Exception {
        return admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get();
    }

    @SuppressWarnings({"deprecation", "removal"})
    private static void consumerGroup(GroupType type, String assignor) throws Exception {
        var group = type.name().toLowerCase(Locale.ROOT);
        var partition = createTopic(group, 1);
        produce(partition, "a", "b");
        var settings =
            settings("group.id", group, "group.protocol", group, "client.id", "reader", "group.instance.id", "static");
        settings.putAll(Map.of("enable.auto.commit", "false", "auto.offset.reset", "earliest"));
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(group));
            eventually(() -> {
                consumer.poll(POLL);
                check(!consumer.assignment().isEmpty() && consumer.position(partition) == 2,
                    "the records have not arrived");
            });
            consumer.commitSync(Map.of(partition, new OffsetAndMetadata(2, "note")));
            eventually(() -> {
                consumer.poll(POLL);
                var description = describeGroup(group);
                equal(List.of(description.type(), description.groupState()), List.of(type, GroupState.STABLE));
                equal(description.partitionAssignor(), assignor);
                equal(description.authorizedOperations(), GROUP_OPERATIONS);
                equal(description.groupEpoch().isPresent(), type == GroupType.CONSUMER);
                var member = only(description.members());
                equal(List.of(member.clientId(), member.host()), List.of("reader", "/127.0.0.1"));
                equal(member.groupInstanceId(), Optional.of("static"));
                equal(member.assignment().topicPartitions(), Set.of(partition));
                var filter = new ListGroupsOptions().withTypes(Set.of(type)).inGroupStates(Set.of(GroupState.STABLE));
                equal(listing(group, filter),
                    new GroupListing(group, Optional.of(type), "consumer", Optional.of(GroupState.STABLE)));
                check(setOf(admin.listConsumerGroups().all().get(), listed -> listed.groupId()).contains(group),
                    "not listed");
            });
            if (type == GroupType.CLASSIC) {
                var description = admin.describeClassicGroups(List.of(group)).all().get().get(group);
                equal(List.of(description.protocol(), description.protocolData()), List.of("consumer", assignor));
                equal(only(description.members()).assignment().topicPartitions(), Set.of(partition));
            }
            equal(offsets(group), Map.of(partition, new OffsetAndMetadata(2, "note")));

            fails(admin.describeShareGroups(List.of(group)).all(), GroupIdNotFoundException.class);
            fails(admin.deleteConsumerGroups(List.of(group)).all(), GroupNotEmptyException.class);
            fails(admin.deleteConsumerGroupOffsets(group, Set.of(partition)).all(),
                GroupSubscribedToTopicException.class);
            fails(admin.alterConsumerGroupOffsets(group, Map.of(partition, new OffsetAndMetadata(0))).all(),
                UnknownMemberIdException.class);
        }

        // A static member stays in its group when it closes.
        equal(describeGroup(group).members().size(), 1);
        var stranger = new RemoveMembersFromConsumerGroupOptions(List.of(new MemberToRemove("stranger")));
        fails(admin.removeMembersFromConsumerGroup(group, stranger).all(), UnknownMemberIdException.class);
        var member = new RemoveMembersFromConsumerGroupOptions(List.of(new MemberToRemove("static")));
        admin.removeMembersFromConsumerGroup(group, member).all().get();
        eventually(() -> equal(describeGroup(group).groupState(), GroupState.EMPTY));
        admin.deleteConsumerGroups(List.of(group)).all().get();
        equal(offsets(group), Map.of());
        fails(admin.describeConsumerGroups(List.of(group)).all(), GroupIdNotFoundException.class);
        fails(admin.deleteConsumerGroups(List.of(group)).all(), GroupIdNotFoundException.class);
    }

    private static void groupWithoutMembers() throws Exception {
        var first = createTopic("simple", 2);
        var second = new TopicPartition("simple", 1);
        var unknown = new TopicPartition("unknown", 0);
        fails(admin.deleteConsumerGroupOffsets("simple", Set.of(first)).all(), GroupIdNotFoundException.class);
        var committed = Map.of(first, new OffsetAndMetadata(7), second, new OffsetAndMetadata(8));
        admin.alterConsumerGroupOffsets("simple", committed).all().get();
        equal(offsets("simple"), committed);
        check(describeGroup("simple").isSimpleConsumerGroup(), "not a simple group");
        equal(
            admin.describeClassicGroups(List.of("simple")).all().get().get("simple").state(), ClassicGroupState.EMPTY);
        eventually(() -> check(listing("simple", new ListGroupsOptions()).isSimpleConsumerGroup(), "not simple"));

        var deleted = admin.deleteConsumerGroupOffsets("simple", Set.of(first, unknown));
        deleted.partitionResult(first).get();
        fails(deleted.partitionResult(unknown), UnknownTopicOrPartitionException.class);
        equal(offsets("simple"), Map.of(second, new OffsetAndMetadata(8)));
    }

    private static void shareGroup() throws Exception {
        var first = createTopic("shared", 2);
        var partitions = Set.of(first, new TopicPartition("shared", 1));
        var options = new DescribeShareGroupsOptions().includeAuthorizedOperations(true);
        fails(admin.describeShareGroups(List.of("share")).all(), GroupIdNotFoundException.class);
        try (var consumer = shareConsumer("share", "shared", "implicit")) {
            eventually(() -> {
                consumer.poll(POLL);
                var description = admin.describeShareGroups(List.of("share"), options).all().get().get("share");
                equal(description.groupState(), GroupState.STABLE);
                equal(description.authorizedOperations(), GROUP_OPERATIONS);
                var member = only(description.members());
                equal(member.clientId(), "share-client");
                equal(member.assignment().topicPartitions(), partitions);
                var expected =
                    new GroupListing("share", Optional.of(GroupType.SHARE), "share", Optional.of(GroupState.STABLE));
                equal(listing("share", ListGroupsOptions.forShareGroups()), expected);
                equal(shareOffsets("share").keySet(), partitions);
            });
            fails(admin.describeConsumerGroups(List.of("share")).all(), GroupIdNotFoundException.class);
            fails(admin.alterShareGroupOffsets("share", Map.of(first, 0L)).all(), GroupNotEmptyException.class);
            fails(admin.deleteShareGroupOffsets("share", Set.of("shared")).all(), GroupNotEmptyException.class);
            fails(admin.deleteShareGroups(List.of("share")).all(), GroupNotEmptyException.class);
        }
        eventually(() -> equal(listing("share", new ListGroupsOptions()).groupState(), Optional.of(GroupState.EMPTY)));
        admin.deleteShareGroups(List.of("share")).all().get();
        fails(admin.describeShareGroups(List.of("share")).all(), GroupIdNotFoundException.class);
        fails(admin.deleteShareGroups(List.of("share")).all(), GroupIdNotFoundException.class);
    }

    private static void shareGroupOffsets() throws Exception {
        var partition = createTopic("rewound", 1);
        var unknown = new TopicPartition("unknown", 0);
        produce(partition, "a", "b", "c");
        fails(admin.deleteShareGroupOffsets("rewound", Set.of("rewound")).all(), GroupIdNotFoundException.class);
        // This creates the group.
        var altered = admin.alterShareGroupOffsets("rewound", Map.of(partition, 1L, unknown, 0L));
        altered.partitionResult(partition).get();
        fails(altered.partitionResult(unknown), UnknownTopicOrPartitionException.class);
        awaitStartOffset("rewound", partition, 1);

        try (var consumer = shareConsumer("rewound", "rewound", "implicit")) {
            var values = new TreeSet<String>();
            eventually(() -> {
                consumer.poll(POLL).forEach(record -> values.add(record.value()));
                equal(values, Set.of("b", "c"));
                consumer.commitSync();
                equal(shareOffsets("rewound").get(partition).startOffset(), 3L);
            });
        }
        produce(partition, "d");
        eventually(() -> equal(shareOffsets("rewound").get(partition).lag(), Optional.of(1L)));

        eventually(
            () -> equal(listing("rewound", new ListGroupsOptions()).groupState(), Optional.of(GroupState.EMPTY)));
        var deleted = admin.deleteShareGroupOffsets("rewound", Set.of("rewound", "unknown"));
        deleted.topicResult("rewound").get();
        fails(deleted.topicResult("unknown"), UnknownTopicOrPartitionException.class);
        var spec = new ListShareGroupOffsetsSpec().topicPartitions(List.of(partition));
        equal(admin.listShareGroupOffsets(Map.of("rewound", spec)).partitionsToOffsetInfo("rewound").get(),
            Collections.singletonMap(partition, null));
    }

    /** These methods send the same requests as those for consumer groups, so they work without Streams groups. */
    private static void streamsGroupOffsets() throws Exception {
        var first = createTopic("streams", 2);
        var second = new TopicPartition("streams", 1);
        var committed = Map.of(first, new OffsetAndMetadata(1), second, new OffsetAndMetadata(2));
        admin.alterStreamsGroupOffsets("streams", committed).all().get();
        admin.deleteStreamsGroupOffsets("streams", Set.of(first)).all().get();
        var listed = admin.listStreamsGroupOffsets(Map.of("streams", new ListStreamsGroupOffsetsSpec()));
        equal(listed.partitionsToOffsetAndMetadata("streams").get(), Map.of(second, new OffsetAndMetadata(2)));
        admin.deleteStreamsGroups(List.of("streams")).all().get();
        equal(offsets("streams"), Map.of());
    }
}
