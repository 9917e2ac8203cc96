"""Java's share consumer: alone (java/ShareConsumers.java), and on one queue with examples/share_worker.rs."""

import itertools
import os
import pathlib

from confluent_kafka import Producer
from harness import Brokers, Process, java, run_java_tests, run_tests, serve
from servers import until

BATCH = 30


class Queue:
    """Brokers of which the first has an in-process worker, and two Java workers on the same queue."""

    def __init__(self, stack, root, nodes):
        self.stack, self.root = stack, root
        example = [pathlib.Path(os.environ["SHARE_WORKER"]).resolve()]
        self.brokers = Brokers(stack, root, [example] + [serve()] * (nodes - 1))
        self.in_process = next(iter(self.brokers.nodes.values()))
        until("the topic", lambda: "jobs" in self.brokers.metadata().topics, 0.1)
        self.producer = Producer(self.brokers.client_settings() | {"enable.idempotence": True, "batch.num.messages": 5})
        self.numbers, self.sent, self.errors, self.java = itertools.count(), set(), [], []
        self.feed_until("the in-process worker", lambda: self.in_process.lines("done"))
        self.java = [self.java_worker(name, "work") for name in ("java-1", "java-2")]
        self.wait_for_progress(self.in_process, *self.java)

    def java_worker(self, name, mode):
        return Process(self.stack, self.root, name, java("ShareWorker", self.brokers.bootstrap, mode))

    def done(self):
        return [job for worker in [self.in_process, *self.java] for job in worker.lines("done")]

    def feed_until(self, what, probe):
        """Keeps a backlog of jobs until `probe` is true."""

        def feed():
            if len(self.sent - set(self.done())) < 5 * BATCH:
                for number in itertools.islice(self.numbers, BATCH):
                    self.sent.add(str(number))
                    self.producer.produce("jobs", str(number), partition=number % 3, on_delivery=self.on_delivery)
            self.producer.poll(0)
            self.brokers.check()
            return probe()

        return until(what, feed, 0.1)

    def on_delivery(self, error, _):
        if error:
            self.errors.append(error)

    def wait_for_progress(self, *workers):
        """Waits until each of the workers has done more jobs."""
        for worker, count in [(worker, len(worker.lines("done"))) for worker in workers]:
            self.feed_until(
                f"jobs done by {worker.name}",
                lambda worker=worker, count=count: worker.check() or len(worker.lines("done")) >= count + 20,
            )

    def finish(self):
        """Checks that every job is done, and that the queue knows it."""
        until("the producer", lambda: self.producer.flush(1) == 0)
        assert not self.errors, self.errors
        until("all jobs to be done", lambda: set(self.done()) >= self.sent, 0.2)
        assert set(self.done()) == self.sent, "a job was done that nobody sent"
        assert self.java_worker("check", "check").process.wait() == 0, "the queue still has jobs"
        self.brokers.check()
        own, total = len(self.in_process.lines("done")), len(self.done())
        print(f"{len(self.sent)} jobs: {own} done in process, {total - own} in Java, {total - len(self.sent)} repeated")


def share_consumer_standalone(stack, root):
    run_java_tests(root, Brokers(stack, root, [serve()]), "ShareConsumers")


def share_consumer_cluster(stack, root):
    run_java_tests(root, Brokers(stack, root, [serve()] * 3), "ShareConsumers")


def java_worker_killed_standalone(stack, root):
    queue = Queue(stack, root, 1)
    victim = queue.java_worker("victim", "hang")
    queue.feed_until("the victim to hold jobs", lambda: victim.lines("holding"))
    victim.kill()
    queue.finish()
    # Without a crash of the broker, no acknowledgement is lost, and no two workers hold one job.
    assert len(queue.done()) == len(queue.sent), "a job was done twice"


def in_process_worker_killed_standalone(stack, root):
    queue = Queue(stack, root, 1)
    queue.in_process.kill()
    queue.in_process.start()
    queue.wait_for_progress(queue.in_process, *queue.java)
    queue.finish()


def nodes_killed_cluster(stack, root):
    """Kills the node with the in-process worker, and then the coordinator. The second one stays down."""
    queue = Queue(stack, root, 3)
    queue.in_process.kill()
    queue.wait_for_progress(*queue.java)
    queue.in_process.start()
    queue.wait_for_progress(queue.in_process, *queue.java)
    victim = queue.brokers.controller()
    victim.kill()
    queue.wait_for_progress(*(worker for worker in [queue.in_process, *queue.java] if worker is not victim))
    queue.finish()


run_tests(
    share_consumer_standalone,
    share_consumer_cluster,
    java_worker_killed_standalone,
    in_process_worker_killed_standalone,
    nodes_killed_cluster,
)
