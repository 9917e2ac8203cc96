import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.metrics.*;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.resource.*;
import org.apache.kafka.common.utils.Time;

/** Admin's methods for the cluster and its security, and those that the broker refuses. */
final class AdminCluster extends Checks {
    static void run() {
        test("cluster_and_quorum", AdminCluster::cluster);
        test("features", AdminCluster::features);
        test("acls", AdminCluster::acls);
        test("quotas", AdminCluster::quotas);
        test("scram_credentials", AdminCluster::scramCredentials);
        test("unsupported_apis_are_refused", AdminCluster::unsupportedApis);
        test("client_telemetry_is_refused", AdminCluster::telemetry);
        test("unregister_unknown_broker",
            () -> fails(admin.unregisterBroker(999).all(), BrokerIdNotRegisteredException.class));
        if (addresses().size() > 1) {
            test("node_down", AdminCluster::nodeDown);
        }
    }

    private static void cluster() throws Exception {
        var brokers = brokerIds();
        eventually(() -> {
            var cluster = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
            equal(setOf(cluster.nodes().get(), Checks::address), Set.copyOf(addresses()));
            check(cluster.nodes().get().contains(cluster.controller().get()), "the controller is not a broker");
            check(!cluster.clusterId().get().isEmpty(), "the cluster ID is empty");
            check(cluster.authorizedOperations().get().contains(AclOperation.ALTER), "ALTER is not authorized");

            var quorum = admin.describeMetadataQuorum().quorumInfo().get();
            equal(setOf(quorum.voters(), QuorumInfo.ReplicaState::replicaId), brokers);
            check(brokers.contains(quorum.leaderId()) && quorum.leaderEpoch() >= 0 && quorum.highWatermark() >= 0,
                quorum);
            check(quorum.voters().stream().allMatch(voter -> voter.logEndOffset() >= quorum.highWatermark()), quorum);
        });
    }

    private static void features() throws Exception {
        var features = admin.describeFeatures().featureMetadata().get();
        for (var name : List.of("group.version", "share.version")) {
            equal(features.finalizedFeatures().get(name), new FinalizedVersionRange((short) 1, (short) 1));
            equal(features.supportedFeatures().get(name).maxVersion(), (short) 1);
        }
        var upgrade = new FeatureUpdate((short) 99, FeatureUpdate.UpgradeType.UPGRADE);
        for (var name : List.of("group.version", "no.such.feature")) {
            fails(admin.updateFeatures(Map.of(name, upgrade), new UpdateFeaturesOptions()).all(),
                InvalidUpdateVersionException.class);
        }
    }

    private static void acls() throws Exception {
        var entry = new AccessControlEntry("User:alice", "*", AclOperation.READ, AclPermissionType.ALLOW);
        var literal = new AclBinding(new ResourcePattern(ResourceType.TOPIC, "orders", PatternType.LITERAL), entry);
        var prefixed = new AclBinding(new ResourcePattern(ResourceType.TOPIC, "ord", PatternType.PREFIXED), entry);
        var other = new AclBinding(new ResourcePattern(ResourceType.GROUP, "orders", PatternType.LITERAL), entry);
        admin.createAcls(List.of(literal, prefixed, other)).all().get();
        var matching = new AclBindingFilter(
            new ResourcePatternFilter(ResourceType.TOPIC, "orders", PatternType.MATCH), AccessControlEntryFilter.ANY);
        eventually(() -> equal(Set.copyOf(admin.describeAcls(matching).values().get()), Set.of(literal, prefixed)));
        eventually(() -> {
            equal(
                Set.copyOf(admin.describeAcls(AclBindingFilter.ANY).values().get()), Set.of(literal, prefixed, other));
        });
        equal(Set.copyOf(admin.deleteAcls(List.of(matching)).all().get()), Set.of(literal, prefixed));
        eventually(() -> equal(only(admin.describeAcls(AclBindingFilter.ANY).values().get()), other));
    }

    private static KafkaFuture<Void> setQuota(ClientQuotaEntity entity, String name, Double value) {
        var change = new ClientQuotaAlteration(entity, List.of(new ClientQuotaAlteration.Op(name, value)));
        return admin.alterClientQuotas(List.of(change)).all();
    }

    private static void quotas() throws Exception {
        var alice = new ClientQuotaEntity(Map.of(ClientQuotaEntity.USER, "alice"));
        var filter = ClientQuotaFilter.containsOnly(
            List.of(ClientQuotaFilterComponent.ofEntity(ClientQuotaEntity.USER, "alice")));
        setQuota(alice, "producer_byte_rate", 1e6).get();
        eventually(() -> {
            equal(
                admin.describeClientQuotas(filter).entities().get(), Map.of(alice, Map.of("producer_byte_rate", 1e6)));
        });
        fails(setQuota(alice, "no_such_quota", 1.0), InvalidRequestException.class);
        setQuota(alice, "producer_byte_rate", null).get();
        eventually(() -> equal(admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get(), Map.of()));
    }

    private static void scramCredentials() throws Exception {
        var info = new ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096);
        admin.alterUserScramCredentials(List.of(new UserScramCredentialUpsertion("alice", info, "secret"))).all().get();
        var expected = Map.of("alice", new UserScramCredentialsDescription("alice", List.of(info)));
        eventually(() -> equal(admin.describeUserScramCredentials().all().get(), expected));
        var weak =
            new UserScramCredentialUpsertion("bob", new ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 1), "secret");
        fails(admin.alterUserScramCredentials(List.of(weak)).all(), UnacceptableCredentialException.class);
        List<UserScramCredentialAlteration> deletion =
            List.of(new UserScramCredentialDeletion("alice", ScramMechanism.SCRAM_SHA_256));
        admin.alterUserScramCredentials(deletion).all().get();
        eventually(() -> {
            fails(admin.describeUserScramCredentials(List.of("alice")).description("alice"),
                ResourceNotFoundException.class);
        });
        fails(admin.alterUserScramCredentials(deletion).all(), ResourceNotFoundException.class);
    }

    /** The client does not retry this error, and its message names the API. */
    private static void refused(KafkaFuture<?> future, String api) throws Exception {
        var failure = fails(future, UnsupportedVersionException.class);
        check(failure.getMessage().contains(api), failure);
    }

    private static void unsupportedApis() throws Exception {
        refused(admin.createDelegationToken().delegationToken(), "CREATE_DELEGATION_TOKEN");
        refused(admin.renewDelegationToken(new byte[1]).expiryTimestamp(), "RENEW_DELEGATION_TOKEN");
        refused(admin.expireDelegationToken(new byte[1]).expiryTimestamp(), "EXPIRE_DELEGATION_TOKEN");
        refused(admin.describeDelegationToken().delegationTokens(), "DESCRIBE_DELEGATION_TOKEN");
        refused(admin.describeStreamsGroups(List.of("streams")).all(), "STREAMS_GROUP_DESCRIBE");
        var endpoint = new RaftVoterEndpoint("CONTROLLER", "127.0.0.1", 1);
        refused(admin.addRaftVoter(999, Uuid.randomUuid(), Set.of(endpoint)).all(), "ADD_RAFT_VOTER");
        refused(admin.removeRaftVoter(999, Uuid.randomUuid()).all(), "REMOVE_RAFT_VOTER");
    }

    @SuppressWarnings({"deprecation", "removal"})
    private static void telemetry() throws Exception {
        var subscription = new ConfigResource(ConfigResource.Type.CLIENT_METRICS, "all");
        var failure = failure(alter(subscription, AlterConfigOp.OpType.SET, "interval.ms", "1000"));
        check(!(failure instanceof RetriableException) && failure.getMessage().matches("(?is).*(telemetry|metrics).*"),
            failure);
        equal(List.copyOf(admin.listClientMetricsResources().all().get()), List.of());

        // These calls stay in the client, where telemetry is off by default.
        Measurable one = (config, now) -> 1;
        var metric = new KafkaMetric(
            new Object(), new MetricName("one", "test", "", Map.of()), one, new MetricConfig(), Time.SYSTEM);
        admin.registerMetricForSubscription(metric);
        admin.unregisterMetricFromSubscription(metric);
        check(setOf(admin.metrics().keySet(), MetricName::name).contains("connection-count"), "no connection-count");
        try {
            throw new AssertionError("found the instance ID " + admin.clientInstanceId(Duration.ZERO));
        } catch (IllegalStateException expected) {
            check(expected.getMessage().contains("Telemetry is not enabled"), expected);
        }
        // A client that turns it on works, and gets no ID, as from a Kafka broker without a telemetry plugin.
        try (var pushing = Admin.create(settings("enable.metrics.push", "true"))) {
            check(!pushing.describeCluster().nodes().get().isEmpty(), "no nodes");
            equal(pushing.clientInstanceId(POLL), null);
        }
    }

    /**
     * Listing groups or transactions asks every broker in the metadata, so it works only once a dead one has left it.
     */
    private static void nodeDown() throws Exception {
        var partition = createTopic("outage", 1);
        admin.alterConsumerGroupOffsets("outage", Map.of(partition, new OffsetAndMetadata(1))).all().get();
        var victim = await(() -> {
            var controller = admin.describeCluster().controller().get();
            check(controller != null, "no controller");
            return controller;
        });
        control("kill", address(victim));
        eventually(() -> {
            var live = admin.describeCluster().nodes().get();
            check(live.size() == addresses().size() - 1 && !live.contains(victim), live);
            var all = admin.describeCluster(new DescribeClusterOptions().includeFencedBrokers(true)).nodes().get();
            equal(all.stream().filter(Node::isFenced).map(Node::id).toList(), List.of(victim.id()));
        });
        eventually(() -> {
            var groups = admin.listGroups(new ListGroupsOptions().timeoutMs(10_000)).all().get();
            check(setOf(groups, GroupListing::groupId).contains("outage"), groups);
            var transactions = admin.listTransactions(new ListTransactionsOptions().timeoutMs(10_000)).all().get();
            check(setOf(transactions, TransactionListing::transactionalId).contains("described"), transactions);
            var info = only(admin.describeTopics(List.of("outage")).allTopicNames().get().get("outage").partitions());
            check(setOf(info.replicas(), Node::id).contains(victim.id())
                    && !setOf(info.isr(), Node::id).contains(victim.id()),
                info);
        });
        control("start", address(victim));
        check(brokerIds().contains(victim.id()), "the node has returned with another ID");
    }
}
