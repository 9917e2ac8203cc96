import java.util.List;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * A share consumer on the queue of examples/share_worker.rs: ShareWorker BOOTSTRAP MODE
 *
 * <ul>
 *   <li>`work` prints `done JOB` for each job and accepts it.
 *   <li>`hang` takes some jobs, prints `holding JOB` for each, and waits to be killed.
 *   <li>`check` takes no jobs, and exits once the group's lag is 0.
 * </ul>
 */
final class ShareWorker extends Checks {
    public static void main(String[] arguments) throws Exception {
        bootstrap = arguments[0];
        if (arguments[1].equals("check")) {
            admin = Admin.create(settings());
            test("no_job_is_left", () -> eventually(() -> {
                var offsets = shareOffsets("workers");
                equal(setOf(offsets.keySet(), TopicPartition::partition).size(), 3);
                check(offsets.values().stream().allMatch(info -> info != null && info.lag().orElse(-1L) == 0), offsets);
            }));
            exit();
        }
        boolean hangs = arguments[1].equals("hang");
        var settings =
            settings("group.id", "workers", "share.acknowledgement.mode", "explicit", "max.poll.records", "10");
        var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of("jobs"));
        while (true) {
            var jobs = consumer.poll(POLL);
            for (var job : jobs) {
                Thread.sleep(hangs ? 0 : 20);
                System.out.println((hangs ? "holding " : "done ") + job.value());
                consumer.acknowledge(job, AcknowledgeType.ACCEPT);
            }
            // The acknowledgements stay in the client until the next commit or poll.
            if (hangs && !jobs.isEmpty()) {
                Thread.currentThread().join();
            }
            consumer.commitSync();
        }
    }
}
