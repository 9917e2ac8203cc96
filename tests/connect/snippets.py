"""Runs the manual's snippets that doc tests only compile, because they use fixed ports, servers or signals.

Each runs as it is printed, except for its addresses, in a directory of its own. The crate must be built with all features.
"""

import contextlib
import json
import os
import pathlib
import re
import signal
import socket
import sqlite3
import subprocess

from servers import PATIENCE, Postgres, free_port, until, workspace

REPOSITORY = pathlib.Path(__file__).resolve().parents[2]
CRATES = ["headwater", "anyhow", "ctrlc", "serde", "tokio"]


def library_options():
    """Returns the options with which rustc finds the crates that Cargo has built for the examples."""
    command = ["cargo", "build", "--locked", "--all-features", "--bins", "--examples", "--message-format=json"]
    output = subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True, check=True).stdout
    options = []
    for message in map(json.loads, output.splitlines()):
        options += [f"-L{path}" for path in message.get("linked_paths", [])]
        for path in message.get("filenames", []):
            if path.endswith(".rlib") and (name := message["target"]["name"]) in CRATES:
                options += [f"--extern={name}={path}", f"-Ldependency={pathlib.Path(path).parent}"]
    return options


class Manual:
    def __init__(self, stack, root):
        self.stack, self.root, self.options = stack, root, library_options()
        self.ports = {port: free_port() for port in ["7401", "7402", "7403", "8080", "9092", "9093", "9094"]}
        self.replacements = {"broker.example": "localhost", "0.0.0.0": "127.0.0.1"}
        pages = sorted((REPOSITORY / "src/docs").glob("*.md"))
        self.unused = {(page.stem, at) for page in pages for at, _ in enumerate(self.blocks(page.stem, "rust,no_run"))}
        (root / "bin").mkdir()
        (root / "bin/headwater").symlink_to(os.path.abspath(os.environ["HEADWATER"]))
        os.environ["PATH"] = f"{root / 'bin'}:{os.environ['PATH']}"

    def blocks(self, page, language):
        text = (REPOSITORY / f"src/docs/{page}.md").read_text()
        for old, new in self.replacements.items():
            text = text.replace(old, new)
        text = re.sub(r":(\d{4})\b", lambda found: f":{self.ports.get(found[1], found[1])}", text)
        return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)

    def directory(self, name):
        (self.root / name).mkdir(exist_ok=True)
        return self.root / name

    def spawn(self, name, command, directory):
        return Program(self.stack, command, self.directory(directory), self.root / f"{name}.log")

    def start(self, page, index=0):
        """Compiles and starts one of a page's programs."""
        self.unused.remove((page, index))
        name = f"{page}_{index}"
        source = self.blocks(page, "rust,no_run")[index]
        command = ["rustc", "--edition=2024", "-Dwarnings", *self.options, "-", "-o", self.root / "bin" / name]
        subprocess.run(command, input=source, text=True, check=True)
        return self.spawn(name, [name], page)

    def connect(self, port):
        def attempt():
            with contextlib.suppress(ConnectionRefusedError):
                return socket.create_connection(("127.0.0.1", self.ports[port]), PATIENCE)

        return until(f"port {port}", attempt)


class Program:
    def __init__(self, stack, command, directory, log):
        self.log = log
        output = stack.enter_context(log.open("w"))
        self.process = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output, start_new_session=True)
        stack.callback(self.kill)

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def interrupt(self):
        self.process.send_signal(signal.SIGINT)
        return self.finish()

    def finish(self):
        """Returns the output of a program that succeeds."""
        assert self.process.wait(PATIENCE) == 0, f"{self.log.stem} has failed"
        return self.log.read_text()

    def wait_for(self, text):
        def has_printed():
            is_running = self.process.poll() is None
            assert is_running or text in self.log.read_text(), f"{self.log.stem} has ended without {text!r}"
            return text in self.log.read_text()

        until(f"{text!r} from {self.log.stem}", has_printed)


def local_programs(manual):
    assert manual.start("channels").finish() == "cannot ship 1 lines\n"
    assert manual.start("consuming").finish() == "0: paid 19.90\n"
    jobs = manual.start("queues")
    jobs.wait_for("mailing ann@example.com, attempt 1\n" * 2)
    jobs.interrupt()


def async_service(manual):
    service = manual.start("services")
    with manual.connect("8080") as connection:
        connection.sendall(b"paid")
        connection.shutdown(socket.SHUT_WR)
        assert re.fullmatch(r"[0-3]:0\n", connection.makefile().read())
    service.wait_for("billing paid\n")
    service.interrupt()


def listener(manual):
    owner = manual.start("kafka", 0)
    manual.connect("9092").close()
    assert manual.start("kafka", 1).finish() == "paid 19.90\n"
    with_kcat = manual.spawn("kcat", ["bash", "-ec", manual.blocks("kafka", "text")[0]], "kafka").finish()
    assert with_kcat.count("paid 19.90") == 2, with_kcat
    owner.kill()


def secured_listener(manual):
    certificates, commands, *_ = manual.blocks("security", "text")
    on_owner, on_client = commands.split("# On another host:")
    directory = manual.directory("security")
    (directory / "shop.pw").write_text("open sesame")
    on_owner = re.sub(r"^headwater users add .*", r"\g<0> <shop.pw", on_owner, flags=re.MULTILINE)
    owner = manual.spawn("secured", ["bash", "-ec", certificates + on_owner], "security")
    manual.connect("9093").close()
    manual.spawn("secured_client", ["bash", "-ec", on_client], "security").finish()
    (manual.directory("kafka") / "ca.pem").symlink_to(directory / "ca.pem")
    manual.start("kafka", 2).finish()
    stored = manual.spawn("stored", ["headwater", "consume", "orders", "--dir", "data"], "security").finish()
    assert stored.count("paid") == 2, stored
    owner.kill()


def clusters(manual):
    assert manual.start("cluster").finish() == "paid 19.90\n"
    (manual.directory("shell") / "examples").symlink_to(REPOSITORY / "examples")
    shell = manual.spawn("shell", ["bash", "-c", manual.blocks("cluster", "sh")[0]], "shell")
    shell.wait_for("\n20014\n")
    shell.kill()


def pipeline(manual):
    server = Postgres(manual.stack, manual.root, "postgres")
    server.sql("CREATE DATABASE shop")
    grants = manual.blocks("databases", "sql")[0].replace("…", "secret")
    table = "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (7);"
    psql = [f"{os.environ['PG_BIN']}/psql", "-qh", server.directory, "-p", str(server.port), "-U", "postgres", "shop"]
    subprocess.run([*psql, "-c", table + grants], check=True)
    (manual.directory("connectors") / "secrets").mkdir()
    (manual.directory("connectors") / "secrets/cdc").write_text("secret")
    manual.replacements["127.0.0.1/shop"] = f"127.0.0.1:{server.port}/shop"
    manual.start("connectors")

    def copied():
        uri = f"file:{manual.directory('connectors')}/shop.sqlite?mode=ro"
        with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(sqlite3.connect(uri, uri=True)) as copy:
            return copy.execute("SELECT id FROM orders").fetchall()

    assert until("the copy", copied) == [(7,)]


def main():
    with workspace() as (stack, root):
        manual = Manual(stack, root)
        for check in [local_programs, async_service, listener, secured_listener, clusters, pipeline]:
            check(manual)
            print(f"{check.__name__}: ok", flush=True)
        assert not manual.unused, f"no check runs these snippets: {sorted(manual.unused)}"


if __name__ == "__main__":
    main()
