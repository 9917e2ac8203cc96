"""Brokers and JVMs that a test can kill and restart, and the loop that runs the tests."""

import os
import pathlib
import re
import subprocess
import sys
import time
import traceback

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient
from servers import free_port, until, workspace

HERE = pathlib.Path(__file__).resolve().parent


class Process:
    """A program that appends its output to NAME.log, and is killed at the end of the test."""

    def __init__(self, stack, root, name, command):
        self.name, self.command, self.log = name, command, root / f"{name}.log"
        self.start()
        stack.callback(self.kill)

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, cwd=self.log.parent, stdout=log, stderr=log)

    def kill(self):
        """Sends SIGKILL."""
        self.process.kill()
        self.process.wait()

    def check(self):
        assert self.process.poll() is None, f"{self.name} has exited with status {self.process.returncode}"

    def lines(self, prefix):
        """Returns the rest of each complete line of output that starts with `prefix`, from all runs of the program."""
        return re.findall(f"^{prefix} (.*)\n", self.log.read_text(errors="replace"), re.MULTILINE)


def serve(*options):
    """Returns the command that starts the daemon."""
    return [pathlib.Path(os.environ["HEADWATER"]).resolve(), "serve", *options]


def addresses(count):
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


class Brokers:
    """A standalone broker if there is one command, or else a cluster. A restarted node keeps its addresses."""

    def __init__(self, stack, root, commands):
        free = addresses(2 * len(commands))
        listeners, peers = free[: len(commands)], free[len(commands) :]
        self.bootstrap, self.nodes = ",".join(listeners), {}
        for name, command, listener, peer in zip("abc", commands, listeners, peers):
            options = ["--dir", name, "--listen", listener]
            if len(commands) > 1:
                options += ["--node", name, "--cluster", peer, "--seeds", ",".join(peers)]
                options += ["--cluster-insecure"] if "serve" in command else []
            self.nodes[listener] = Process(stack, root, f"broker-{name}", command + options)
        until("all brokers", lambda: len(self.metadata().brokers) == len(commands), 0.1)

    def client_settings(self):
        return {"bootstrap.servers": self.bootstrap, "log_level": 0}

    def metadata(self):
        def fetch():
            try:
                return AdminClient(self.client_settings()).list_topics(timeout=2)
            except KafkaException:
                return None

        return until("metadata", fetch, 0.1)

    def controller(self):
        """Returns the node that coordinates groups and transactions."""

        def find():
            metadata = self.metadata()
            return metadata.brokers.get(metadata.controller_id)

        broker = until("a controller", find, 0.1)
        return self.nodes[f"{broker.host}:{broker.port}"]

    def check(self):
        """Fails if a handler has panicked. The broker survives that and clients retry, so a test may not notice."""
        for node in self.nodes.values():
            assert "panicked at" not in node.log.read_text(errors="replace"), f"{node.name} has panicked"


def java(main, *arguments, jars=("client",)):
    """Returns the command that starts a JVM, with options for a short run on a small machine."""
    classpath = [f"{os.environ['JARS']}/{part}/*" for part in jars] + [os.environ["CLASSES"]]
    options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto", "-Xmx512m"]
    options += [f"-Dlog4j2.configurationFile={HERE / 'log4j2.properties'}", "-cp", os.pathsep.join(classpath)]
    return ["java", *options, main, *arguments]


def run_java_tests(root, brokers, main):
    """Runs a program that is built on Checks.java, and kills and starts the nodes that it asks for."""
    with (root / "java.log").open("a") as log:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
        program = subprocess.Popen(java(main, brokers.bootstrap), text=True, **pipes)
    try:
        for line in program.stdout:
            if request := re.fullmatch(r"(kill|start) (\S+)\n", line):
                getattr(brokers.nodes[request[2]], request[1])()
                print("done", file=program.stdin, flush=True)
            else:
                print(line, end="")
        assert program.wait() == 0, f"{main} has failed"
    finally:
        program.kill()
        program.wait()
    brokers.check()


def run_tests(*tests):
    """Runs the tests that the command line chooses, each with an exit stack and a directory, and then exits."""
    chosen = [test for test in tests if any(word in test.__name__ for word in sys.argv[1:] or [""])]
    assert chosen, f"no test has one of these words in its name: {sys.argv[1:]}"
    failures = 0
    for test in chosen:
        print(f"── {test.__name__}")
        since, verdict = time.monotonic(), "ok"
        try:
            with workspace() as (stack, root):
                test(stack, root)
        except Exception:  # noqa: BLE001 - any failure is reported, and the other tests still run
            traceback.print_exc(file=sys.stdout)
            failures, verdict = failures + 1, "FAILED"
        print(f"test {test.__name__} ({time.monotonic() - since:.0f} s) ... {verdict}")
    print(f"{len(chosen) - failures} passed, {failures} failed")
    sys.exit(1 if failures else 0)
