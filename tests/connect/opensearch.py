"""Ships text, JSON and container logs into an index and a data stream of a real OpenSearch, with the manual's pipelines.

The broker is killed while the logs grow, and is then restored from a backup. A query must find each line once.
"""

import collections
import contextlib
import json
import os
import pathlib
import random
import re
import shutil
import subprocess
import time
import urllib.request

from servers import Broker, free_port, until, workspace

MANUAL = pathlib.Path(__file__).parents[2] / "src/docs/connectors.md"
TARGETS = ["logs", "stream"]
KILLS = 8


class OpenSearch:
    def __init__(self, stack, root):
        prefix, home, self.port = pathlib.Path(os.environ["OPENSEARCH"]), root / "opensearch", free_port()
        # The server refuses to run as root, and another user may not reach the installation.
        shutil.copytree(prefix / "libexec/opensearch", home, ignore=shutil.ignore_patterns("logs", "data"))
        java = shutil.copytree(prefix / "lib/jvm", root / "java", ignore=shutil.ignore_patterns("jmods", "src.zip"))
        (home / "config/opensearch.yml").write_text(
            f"discovery.type: single-node\nnetwork.host: 127.0.0.1\nhttp.port: {self.port}\n"
            f"transport.port: {free_port()}\ncluster.routing.allocation.disk.threshold_enabled: false\n"
        )
        (home / "logs").mkdir()
        owner = {"user": "nobody", "group": "nogroup", "extra_groups": []} if os.geteuid() == 0 else {}
        if owner:
            subprocess.run(["chown", "-R", "nobody:nogroup", home], check=True)
        log = stack.enter_context((root / "opensearch.log").open("w"))
        options = "-Xms512m -Xmx512m -XX:TieredStopAtLevel=1"
        env = {"PATH": "/usr/bin:/bin", "OPENSEARCH_JAVA_HOME": str(java), "OPENSEARCH_JAVA_OPTS": options}
        self.process = subprocess.Popen([home / "bin/opensearch"], cwd=home, env=env, stdout=log, stderr=log, **owner)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)
        until("OpenSearch", self.is_ready, 0.5)

    def is_ready(self):
        assert self.process.poll() is None, "OpenSearch has exited"
        with contextlib.suppress(OSError):
            return self.call("GET", "_cluster/health?wait_for_status=yellow")

    def call(self, method, path, body=None):
        url, data = f"http://127.0.0.1:{self.port}/{path}", body and json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return json.load(response)

    def events(self, target, query=None):
        self.call("POST", f"{target}/_refresh")
        found = self.call("POST", f"{target}/_search", {"size": 10000, "query": query or {"match_all": {}}})
        return [hit["_source"] for hit in found["hits"]["hits"]]


def pipelines(root, port):
    """Returns the manual's two sources, and its sink once for each target."""
    tables = re.findall(r"^\[(?:source|sink)\.\w+\]\n(?:\w.*\n)+", MANUAL.read_text(), re.MULTILINE)
    manual = {table.split("\n")[0]: table for table in tables}
    sources = manual["[source.logs]"] + manual["[source.containers]"].replace("/var/log", str(root))
    sink = manual["[sink.search]"]
    assert "localhost:9200/logs/" in sink
    sink = sink.replace("localhost:9200", f"127.0.0.1:{port}")
    return sources + "".join(sink.replace("search]", f"to-{it}]").replace("/logs/", f"/{it}/") for it in TARGETS)


class Logs:
    """Writes log files, and remembers the message that each record must have."""

    def __init__(self, root):
        self.root, self.messages = root, []
        for directory in ["logs", "containers"]:
            (root / directory).mkdir()

    def append(self, path, line, message):
        with (self.root / path).open("ab") as file:
            file.write(line + b"\n")
        self.messages.append(message)

    def write(self, name, count):
        for _ in range(count):
            number = len(self.messages)
            for line in [b"%d" % number, b"caf\xe9 %d" % number, b'{"level":"info","n":%d}' % number]:
                self.append(f"logs/{name}.log", line, line.decode(errors="replace"))
            trace = [f"2030-01-07 failed {number}", "\tat Shop.pay(Shop.java:7)"]
            lines = [f"{time.strftime('%FT%T', time.gmtime())}.000000001Z stderr F {line}" for line in trace]
            self.append(f"containers/shop-{name}.log", "\n".join(lines).encode(), "\n".join(trace))


def check(search, broker, logs):
    for target in TARGETS:

        def has_all(target=target):
            broker.check()
            return {event["message"] for event in search.events(target)} >= set(logs.messages)

        until(f"all lines in {target}", has_all, 0.5)
        found = collections.Counter(event["message"] for event in search.events(target))
        assert not (extra := found - collections.Counter(logs.messages)), f"{target} also has {list(extra)[:5]}"


def main():
    with workspace() as (stack, root):
        search, logs = OpenSearch(stack, root), Logs(root)
        search.call("PUT", "_index_template/stream", {"index_patterns": ["stream"], "data_stream": {}})
        search.call("PUT", "_data_stream/stream")
        search.call("PUT", "logs")
        broker = Broker(stack, root, pipelines(root, search.port))
        for _ in range(KILLS):
            for _ in range(random.randrange(5, 15)):
                logs.write("a", 5)
                time.sleep(0.1)
            broker.kill()
            broker.start()
        check(search, broker, logs)

        broker.stop()
        subprocess.run([broker.program, "backup", "--dir", "data", "backup"], cwd=root, check=True)
        broker.start()
        logs.write("gone", 50)
        check(search, broker, logs)
        broker.kill()
        # The disk has failed, with the logs that are newer than the backup. New lines get their offsets.
        shutil.rmtree(root / "data")
        for path in ["logs/gone.log", "containers/shop-gone.log"]:
            (root / path).unlink()
        (root / "backup").rename(root / "data")
        broker.start()
        logs.write("a", 100)
        check(search, broker, logs)

        recent = {"range": {"@timestamp": {"gte": "now-1h"}}}
        terms = [{"match": {"message": "failed"}}, {"match": {"stream": "stderr"}}, {"match": {"env": "prod"}}]
        for target in TARGETS:
            found = search.events(target, {"bool": {"filter": [recent, {"exists": {"field": "host.name"}}, *terms]}})
            assert len(found) == len(logs.messages) // 4, f"a search of {target} finds {len(found)} stack traces"
        print(f"{len(logs.messages)} records are once in an index and a data stream, after {KILLS} kills and a restore")


if __name__ == "__main__":
    main()
