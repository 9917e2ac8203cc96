"""Runs every source into every sink, with one and four partitions, through a kill and a restore in place.

Each pair must do what the table in the manual says: keep its guarantee, report the problem, or be refused by `check`.
"""

import collections
import contextlib
import filecmp
import http.server
import json
import os
import pathlib
import re
import sqlite3
import subprocess
import threading

from servers import Broker, Postgres, free_port, until, workspace

MANUAL = pathlib.Path(__file__).parents[2] / "src/docs/connectors.md"
# The sources of each column of the manual's table, and the sinks of each row.
COLUMNS = [["postgres", "sqlite"], ["outbox", "kafka"], ["tail"]]
ROWS = [["pgcopy", "litecopy"], ["pgrows", "literows"], ["once"], ["files", "s3"], ["plain", "http", "bulk"], ["bykey"]]
COPIES = {"Once": range(1, 2), "At least once": range(1, 100)}


def stated_results():
    section = MANUAL.read_text().split("## What each pair guarantees")[1].split("\n## ")[0]
    table = next(block for block in section.split("\n\n") if block.startswith("| "))
    rows = [line.split(" | ")[1:4] for line in table.splitlines() if line.startswith("| ")][1:]
    return {
        (source, sink): cell
        for sinks, cells in zip(ROWS, rows, strict=True)
        for sources, cell in zip(COLUMNS, cells, strict=True)
        for source in sources
        for sink in sinks
        if sink != "s3" or os.environ["MINIO"]
    }


class Receiver(http.server.BaseHTTPRequestHandler):
    """Drops repeats as Elasticsearch does, or by the highest offset, as the sink's documentation advises."""

    def do_POST(self):
        lines = self.rfile.read(int(self.headers["content-length"])).decode().splitlines()
        documents, items = self.server.documents[self.path.split("/")[1]], []
        if self.path.endswith("_bulk"):
            for action, document in zip(lines[::2], lines[1::2], strict=True):
                [(name, meta)] = json.loads(action).items()
                is_repeat = name == "create" and meta["_id"] in documents
                documents.update({} if is_repeat else {meta["_id"]: document})
                items.append({name: {"status": 409 if is_repeat else 201}})
        else:
            stream = tuple(self.headers[f"headwater-{name}"] for name in ("topic-id", "partition", "timeline"))
            runs = [map(int, run.split("-")) for run in self.headers["headwater-offsets"].split(",")]
            offsets = [offset for first, last in runs for offset in range(first, last + 1)]
            highest = max((offset for its, offset in list(documents) if its == stream), default=-1)
            documents.update({(stream, at): line for at, line in zip(offsets, lines, strict=True) if at > highest})
        body = json.dumps({"errors": False, "items": items}).encode()
        with contextlib.suppress(OSError):
            self.send_response(200)
            self.send_header("content-length", len(body))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass


class Site:
    def __init__(self, stack, root, partitions):
        self.root, self.partitions, self.count = root, partitions, 0
        self.postgres = Postgres(stack, root, "db")
        self.postgres.sql("CREATE TABLE t (id int PRIMARY KEY, v text)")
        self.lite("shop.db", "CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT)")
        self.lite("outbox.db", "CREATE TABLE t (id)")
        (root / "app.log").touch()
        (root / "hub").mkdir()
        hub = Broker(stack, root / "hub", "")
        self.hub = until("the hub", lambda: hub.find(r"listening (\S+)\n"))
        self.cli("topics", "create", "kafka", "--partitions", str(partitions), "--broker", self.hub)
        self.receiver = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
        self.receiver.documents = collections.defaultdict(dict)
        threading.Thread(target=self.receiver.serve_forever, daemon=True).start()
        self.s3 = f"127.0.0.1:{free_port()}"
        if os.environ["MINIO"]:
            (root / "minio/lake").mkdir(parents=True)
            (root / "key").write_text("minioadmin")
            command = [os.environ["MINIO"], "server", "--quiet", "--address", self.s3, root / "minio"]
            settings = {"HOME": str(root), "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
            minio = subprocess.Popen(command, env=settings, stderr=subprocess.DEVNULL)
            stack.callback(minio.wait)
            stack.callback(minio.kill)

    def cli(self, *words, text=None):
        command = [pathlib.Path(os.environ["HEADWATER"]).resolve(), *words]
        return subprocess.run(command, cwd=self.root, input=text, capture_output=True, text=True, check=False).stdout

    def pipelines(self, *words):
        return {it["pipeline"]: it for it in map(json.loads, self.cli("pipelines", *words, "--json").splitlines())}

    def lite(self, name, sql):
        with contextlib.closing(sqlite3.connect(self.root / name, timeout=60, isolation_level=None)) as database:
            return database.execute(sql).fetchall()

    def file(self, pairs):
        spread = f"partitions = {self.partitions}"
        sources = {
            "postgres": f"{self.postgres.settings()}\ntables = ['t']\n{spread}",
            "sqlite": f"type = 'sqlite'\npath = 'shop.db'\ntables = ['t']\n{spread}",
            "outbox": f"type = 'sqlite'\npath = 'outbox.db'\n{spread}",
            "kafka": f"type = 'kafka'\nbrokers = ['{self.hub}']\ntopics = ['kafka']",
            "tail": f"type = 'tail'\npaths = ['app.log']\n{spread}",
        }
        tables = [f"[source.{name}]\n{keys}" for name, keys in sources.items()]
        for source, sink in pairs:
            name = f"{source}_{sink}"
            tables.append(f"[sink.{name}]\ntopics = ['{source}']\n{self.sink(sink, name)}")
        return "\n".join(tables)

    def sink(self, kind, name):
        postgres = f"{self.postgres.settings()}\nschema = '{name}'"
        sqlite = f"type = 'sqlite'\npath = '{name}.db'"
        kafka = f"type = 'kafka'\nbrokers = ['{self.hub}']\nremote_topic = '{name}'"
        web = f"type = 'http'\nurl = 'http://127.0.0.1:{self.receiver.server_port}/{name}"
        return {
            "pgcopy": postgres,
            "litecopy": sqlite,
            "pgrows": f"{postgres}\nappend_to = 't'",
            "literows": f"{sqlite}\nappend_to = 't'",
            "plain": kafka,
            "once": f"{kafka}\nexactly_once = true",
            "files": f"type = 'files'\npath = '{name}'\nflush_interval = '50ms'",
            "s3": f"type = 's3'\nendpoint = 'http://{self.s3}'\nbucket = 'lake'\nprefix = '{name}'\n"
            "access_key_file = 'key'\nsecret_key_file = 'key'\nflush_interval = '50ms'",
            "http": f"{web}'",
            "bulk": f"{web}/_bulk'\nbody = 'elasticsearch'",
            "bykey": f"{web}/_bulk'\nbody = 'elasticsearch-by-key'",
        }[kind]

    def write(self, count):
        numbers = range(self.count, self.count + count)
        self.count += count
        objects = {number: json.dumps({"v": f"<{number}>"}) for number in numbers}
        self.cli("produce", "kafka", "--broker", self.hub, "--separator", "=", text="".join(f"{k}={v}\n" for k, v in objects.items()))
        rows = ", ".join(f"({number}, '<{number}>')" for number in numbers)
        self.postgres.sql(f"INSERT INTO t VALUES {rows}")
        self.lite("shop.db", f"INSERT INTO t VALUES {rows}")
        rows = ", ".join(f"('{key}', '{value}')" for key, value in objects.items())
        self.lite("outbox.db", f"INSERT INTO headwater_outbox (key, value) VALUES {rows}")
        with (self.root / "app.log").open("a") as log:
            log.writelines(f"{value}\n" for value in objects.values())

    def content(self, source, sink):
        name = f"{source}_{sink}"
        if sink.startswith("pg"):
            return self.postgres.sql(f"SELECT to_regclass('{name}.t')")[0][0] and self.postgres.sql(f"TABLE {name}.t")
        if sink.startswith("lite"):
            return self.lite(f"{name}.db", "PRAGMA table_info(t)") and self.lite(f"{name}.db", "SELECT * FROM t")
        if sink in ("plain", "once"):
            return subprocess.run(["kcat", "-Cqe", "-b", self.hub, "-t", name], capture_output=True, check=False).stdout
        # MinIO keeps a small object inside the file with its metadata.
        paths = [*self.root.glob(f"{name}/*/*.jsonl"), *self.root.glob(f"minio/lake/{name}/**/xl.meta")]
        return [path.read_bytes() for path in paths] + list(self.receiver.documents[name].values())

    def outcome(self, pair, result, status):
        """Returns what the pair has done, or None if it has neither kept its guarantee nor reported why."""
        found = collections.Counter(re.findall(r"['\"]<(\d+)>", str(self.content(*pair))))
        if all(found[str(number)] in COPIES.get(result, ()) for number in range(self.count)):
            return "kept"
        pipelines = [status.get(name, {}) for name in (pair[0], "_".join(pair))]
        return "reported" if any(it.get("state") == "failed" or it.get("gaps") for it in pipelines) else None

    def settle(self, results, is_restored=False):
        outcomes = {}
        for pair, result in results.items():

            def outcome(pair=pair, result=result):
                return self.outcome(pair, result, self.pipelines("status", "--dir", "data"))

            outcomes[pair] = until(f"{pair} with {self.count} records", outcome, 0.2)
            assert is_restored or (outcomes[pair] == "reported") == (result == "Fails"), f"{pair} has {outcomes[pair]}"
        return dict(collections.Counter(outcomes.values()))

    def wait_for_sources(self, is_ready):
        def are_ready():
            status = self.pipelines("status", "--dir", "data")
            return all(name in status and is_ready(status[name]) for names in COLUMNS for name in names)

        until("the sources", are_ready, 0.2)


def restore_in_place(copy, data):
    """Does what `rsync --delete` does: a file that has not changed stays."""
    for path in [path for path in data.rglob("*") if path.is_file()]:
        old = copy / path.relative_to(data)
        if not (old.exists() and filecmp.cmp(old, path, shallow=False)):
            path.unlink()
    subprocess.run(["cp", "-a", "--update", f"{copy}/.", data], check=True)


def run(stack, root, partitions):
    site, results = Site(stack, root, partitions), stated_results()
    (root / "all.toml").write_text(site.file(results))
    refused = {name for name, row in site.pipelines("check", "all.toml").items() if row["result"] == "failed"}
    assert refused == {"_".join(pair) for pair, result in results.items() if result == "Refused"}, refused
    results = {pair: result for pair, result in results.items() if result != "Refused"}

    broker = Broker(stack, root, site.file(results))
    site.wait_for_sources(lambda it: it["state"] == "running" and (it["records"] or it["pipeline"] not in COLUMNS[0]))
    for _ in range(5):
        site.write(10)
    broker.kill()
    broker.start()
    print(f"{partitions} partitions: {len(refused)} refused; after a kill: {site.settle(results)}")

    broker.stop()
    subprocess.run(["cp", "-a", "data", "copy"], cwd=root, check=True)
    broker.start()
    site.write(20)
    site.settle(results)
    broker.stop()
    restore_in_place(root / "copy", root / "data")

    # The sinks are paused until the offsets that they have delivered are used again, in part by an application's records.
    pauses = [root / f"data/pipeline-paused-{source}_{sink}" for source, sink in results]
    for path in pauses:
        path.touch()
    site.cli("produce", "tail", "--dir", "data", text='{"v":"other"}\n' * 8)
    broker.start()
    site.write(30)
    site.wait_for_sources(lambda it: it["state"] == "failed" or it["records"] >= 50)
    broker.stop()
    for path in pauses:
        path.unlink()
    broker.start()
    print(f"after a restore: {site.settle(results, is_restored=True)}")


for count in (1, 4):
    with workspace() as (resources, directory):
        run(resources, directory, count)
