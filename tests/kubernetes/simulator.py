"""The parts of Kubernetes that a StatefulSet's pods can observe: the network, DNS, the kubelet and the controller.

Each pod is a process with its own network, mount and PID namespaces, and a root directory that has little besides the
program and its volumes. The arguments, environment, user, mounts, probes and policies come from the manifest.
Scheduling, resource limits, seccomp and evictions are not simulated.
"""

import http.client
import itertools
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import yaml

DOCKERFILE = Path(__file__).parents[2] / "examples/kubernetes/Dockerfile"
NAMESPACE = "default"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
GATEWAY = "10.244.0.1"
RESOLV_CONF = f"nameserver {GATEWAY}\nsearch {DOMAIN} svc.cluster.local cluster.local\noptions ndots:5\n"
# Seconds for which DNS still gives the old answer after a pod has come or gone, as a cache does.
DNS_LAG = float(os.environ.get("DNS_LAG", "3"))
DEADLINE = 120.0
STARTED = time.monotonic()


class Failure(Exception):
    """A scenario's expectation that was not met."""


def say(text: str) -> None:
    print(f"{time.monotonic() - STARTED:7.1f} {text}", flush=True)


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


class Manifest:
    """The objects of a manifest, and the commands in its comments."""

    def __init__(self, path: Path) -> None:
        text = path.read_text()
        objects = {it["kind"]: it for it in yaml.safe_load_all(text)}
        self.service: dict[str, Any] = objects["Service"]
        self.name: str = objects["StatefulSet"]["metadata"]["name"]
        self.spec: dict[str, Any] = objects["StatefulSet"]["spec"]
        self.pod: dict[str, Any] = self.spec["template"]["spec"]
        self.container: dict[str, Any] = self.pod["containers"][0]
        self.comments = "\n".join(re.findall(r"^ *#(.*)", text, re.MULTILINE)).replace("\\\n", "")
        labels = self.spec["template"]["metadata"]["labels"]
        selectors = [
            objects[kind]["spec"]["selector"]["matchLabels"] for kind in ("StatefulSet", "PodDisruptionBudget")
        ]
        for selector in [self.service["spec"]["selector"], *selectors]:
            if not selector.items() <= labels.items():
                raise Failure(f"the selector {selector} does not match the pods' labels {labels}")
        if (self.service["metadata"]["name"], self.service["spec"].get("clusterIP")) != (
            self.spec["serviceName"],
            "None",
        ):
            raise Failure("serviceName does not name a headless service, so the pods have no DNS names")

    def advice(self, pattern: str) -> str:
        """Returns the first group of `pattern` in the comments."""
        match = re.search(pattern, self.comments)
        if not match:
            raise Failure(f"no comment in the manifest matches {pattern!r}")
        return match[1]

    def port(self, port: str | int) -> int:
        named = {it["name"]: it["containerPort"] for it in self.container["ports"]}
        return port if isinstance(port, int) else int(named[port])

    def environment(self, pod: str, address: str) -> dict[str, str]:
        fields = {"status.podIP": address, "metadata.name": pod, "metadata.namespace": NAMESPACE}
        values = {"PATH": "/usr/local/bin", "HOSTNAME": pod}
        for it in self.container["env"]:
            source = it.get("valueFrom")
            values[it["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else expand(it["value"], values)
        return values

    def command(self, pod: str, address: str) -> list[str]:
        entrypoint = json.loads(DOCKERFILE.read_text().rpartition("\nENTRYPOINT ")[2].splitlines()[0])
        words = self.container.get("command", entrypoint) + self.container["args"]
        return [expand(word, self.environment(pod, address)) for word in words]


def expand(text: str, values: dict[str, str]) -> str:
    """Replaces each `$(NAME)`. Like Kubernetes, it leaves unknown names as they are."""
    return re.sub(r"\$\((\w+)\)", lambda match: values.get(match[1], match[0]), text)


def create_network(directory: Path) -> None:
    """Creates the pods' bridge, and makes this process resolve names as a pod does."""
    if os.getpid() != 1:
        raise Failure("this changes the network and /etc/resolv.conf, so start it with tests/kubernetes/run")
    run("ip", "link", "set", "lo", "up")
    # Without an address of its own, a bridge takes that of a port, and changes it when the port goes.
    run("ip", "link", "add", "name", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    run("ip", "address", "add", f"{GATEWAY}/16", "dev", "pods")
    (directory / "resolv.conf").write_text(RESOLV_CONF)
    run("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")


class Pod:
    """One incarnation of a pod, and the kubelet's probes of it."""

    serials = itertools.count()

    def __init__(self, owner: "StatefulSet", name: str, address: str) -> None:
        self.manifest, self.name, self.address = owner.manifest, name, address
        self.is_ready = False
        self.last_response = "not probed yet"
        self.probe_failure: str | None = None
        self.is_terminating = threading.Event()
        self.link = f"pod{next(self.serials)}"
        root = owner.directory / self.link
        mounts = self.create_root(root, owner)
        security = self.manifest.pod["securityContext"]
        user = [f"--userspec={security['runAsUser']}:{security['runAsGroup']}", f"--groups={security['fsGroup']}"]
        environment = [f"{key}={value}" for key, value in self.manifest.environment(name, address).items()]
        self.enter = ["env", "-i", *environment, str(shutil.which("chroot")), *user, str(root)]
        # The hardware address follows the IP address, so that no ARP cache is stale.
        hardware = "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))
        script = [
            f"ip link add name eth0 address {hardware} type veth peer name {self.link} netns 1",
            f"nsenter --net=/proc/1/ns/net ip link set {self.link} master pods up",
            f"ip address add {address}/16 dev eth0",
            "ip link set eth0 up",
            "ip link set lo up",
            *mounts,
            "exec "
            + shlex.join(["unshare", "--pid", "--fork", f"--mount-proc={root}/proc", *self.enter])
            + " "
            + shlex.join(self.manifest.command(name, address)),
        ]
        with (owner.directory / f"{name}.log").open("a") as log:
            print(f"--- created at {time.monotonic() - STARTED:.1f} with {address}", file=log, flush=True)
            self.process = subprocess.Popen(
                ["unshare", "--net", "--mount", "sh", "-ec", "\n".join(script)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        threading.Thread(target=self.start_probes, daemon=True).start()

    def create_root(self, root: Path, owner: "StatefulSet") -> list[str]:
        """Creates a root directory that the pod's user cannot write, and returns the commands that mount its parts."""
        sources = {path: Path(path) for path in ("/lib", "/lib64", "/usr/lib", "/dev") if Path(path).exists()}
        for mount in self.manifest.container["volumeMounts"]:
            sources[mount["mountPath"]] = owner.volume(mount["name"], self.name)
        for path in [*sources, "/proc", "/etc", "/usr/local/bin"]:
            (root / path[1:]).mkdir(parents=True, exist_ok=True)
        (root / "usr/local/bin/headwater").hardlink_to(owner.program)
        (root / "etc/resolv.conf").write_text(RESOLV_CONF)
        own_name = f"{self.name}.{self.manifest.spec['serviceName']}.{DOMAIN}"
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {own_name} {self.name}\n")
        return [shlex.join(["mount", "--rbind", str(source), f"{root}{path}"]) for path, source in sources.items()]

    def start_probes(self) -> None:
        if "startupProbe" in self.manifest.container:
            self.probe("startupProbe")
        threading.Thread(target=self.probe, args=["livenessProbe"], daemon=True).start()
        self.probe("readinessProbe")

    def probe(self, kind: str) -> None:
        """Repeats a probe until the pod terminates, or a startup probe until it succeeds. The defaults are Kubernetes's."""
        probe = self.manifest.container[kind]
        pause, successes, failures = probe.get("initialDelaySeconds", 0), 0, 0
        while not self.is_terminating.wait(pause):
            pause = probe.get("periodSeconds", 10)
            is_ok, response = self.get(probe["httpGet"], probe.get("timeoutSeconds", 1))
            successes, failures = (successes + 1, 0) if is_ok else (0, failures + 1)
            has_failed = failures >= probe.get("failureThreshold", 3)
            if kind == "readinessProbe":
                if response != self.last_response:
                    say(f"{self.name}: {response}")
                self.last_response = response
                self.is_ready = successes >= probe.get("successThreshold", 1) or (self.is_ready and not has_failed)
            elif has_failed:
                self.probe_failure = f"the {kind} of {self.name} failed: {response}"
            elif is_ok and kind == "startupProbe":
                return

    def get(self, request: dict[str, Any], timeout: float) -> tuple[bool, str]:
        connection = http.client.HTTPConnection(self.address, self.manifest.port(request["port"]), timeout=timeout)
        try:
            connection.request("GET", request["path"])
            response = connection.getresponse()
            return 200 <= response.status < 400, f"{response.status} {response.read().decode().strip()}"
        except (OSError, http.client.HTTPException) as error:
            return False, str(error)
        finally:
            connection.close()

    def main_process(self) -> int:
        pid = self.process.pid
        return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command in the container, like `kubectl exec`."""
        enter = ["nsenter", "--target", str(self.main_process()), "--net", "--mount", "--pid", *self.enter]
        return subprocess.run(
            [*enter, *command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * DEADLINE,
            check=False,
        )

    def terminate(self, *, has_quorum: bool = True) -> None:
        """Sends SIGTERM, and requires a clean exit within the grace period.

        Without a quorum, the node cannot commit its pending writes, and may report that with status 1.
        """
        self.is_terminating.set()
        os.kill(self.main_process(), signal.SIGTERM)
        try:
            status = self.process.wait(self.manifest.pod.get("terminationGracePeriodSeconds", 30))
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.name} did not stop within its grace period") from None
        if status != 0 and (has_quorum or status != 1):
            raise Failure(f"{self.name} exited with {status} after SIGTERM")

    def remove(self) -> None:
        """Kills what still runs, and frees the address."""
        self.is_terminating.set()
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        # The kernel may already have removed the link with its namespace.
        subprocess.run(["ip", "link", "delete", self.link], capture_output=True, check=False)


class StatefulSet:
    """The controller of the manifest's pods, with their volumes and DNS records."""

    hosts = itertools.count(2)

    def __init__(self, manifest: Manifest, program: Path, directory: Path) -> None:
        self.manifest, self.program, self.directory = manifest, program, directory
        self.pods: dict[int, Pod] = {}
        secret = (
            directory / "secrets" / manifest.advice(r"kubectl create secret tls (\S+) --cert tls.crt --key tls.key")
        )
        secret.mkdir(parents=True)
        subprocess.run(shlex.split(manifest.advice(r"(openssl req .*)")), cwd=secret, capture_output=True, check=True)
        (secret / "tls.key").chmod(0o644)  # The default mode of a secret's files.
        (directory / "hosts").touch()
        self.dns = subprocess.Popen(
            [
                "dnsmasq",
                "--keep-in-foreground",
                "--conf-file=/dev/null",
                "--pid-file=",
                "--user=root",
                "--no-resolv",
                "--no-hosts",
                "--local=/#/",
                f"--addn-hosts={directory}/hosts",
                f"--log-facility={directory}/dnsmasq.out",
            ]
        )
        self.is_closed = threading.Event()
        self.publisher = threading.Thread(target=self.publish_records, daemon=True)
        self.publisher.start()

    def close(self) -> None:
        self.is_closed.set()
        self.publisher.join()
        for pod in self.pods.values():
            pod.remove()
        self.dns.terminate()
        self.dns.wait()

    def publish_records(self) -> None:
        """Gives the DNS server the records of the headless service, each change after `DNS_LAG`."""
        service = f"{self.manifest.spec['serviceName']}.{DOMAIN}"
        publishes_all = self.manifest.service["spec"].get("publishNotReadyAddresses", False)
        latest = ""
        changes: list[tuple[float, str]] = []
        while not self.is_closed.wait(0.1):
            pods = [pod for pod in list(self.pods.values()) if publishes_all or pod.is_ready]
            records = "".join(f"{pod.address} {pod.name}.{service} {service}\n" for pod in pods)
            if records != latest:
                latest = records
                changes.append((time.monotonic() + DNS_LAG, records))
            if changes and changes[0][0] <= time.monotonic():
                (self.directory / "hosts.new").write_text(changes.pop(0)[1])
                (self.directory / "hosts.new").replace(self.directory / "hosts")
                self.dns.send_signal(signal.SIGHUP)

    def volume(self, name: str, pod: str) -> Path:
        """Returns the directory of a secret or a claim. A new claim looks like a new ext4 file system."""
        if name not in [claim["metadata"]["name"] for claim in self.manifest.spec["volumeClaimTemplates"]]:
            secrets: dict[str, str] = {it["name"]: it["secret"]["secretName"] for it in self.manifest.pod["volumes"]}
            return self.directory / "secrets" / secrets[name]
        claim = self.directory / "claims" / pod / name
        if not claim.exists():
            for path, mode in [(claim, 0o2775), (claim / "lost+found", 0o2770)]:
                path.mkdir(parents=True)
                os.chown(path, 0, self.manifest.pod["securityContext"]["fsGroup"])
                path.chmod(mode)
        return claim

    def delete_claims(self, ordinal: int) -> None:
        say(f"deleting the volume of {self.manifest.name}-{ordinal}")
        shutil.rmtree(self.directory / "claims" / f"{self.manifest.name}-{ordinal}")

    def wait(self, what: str, has_happened: Callable[[], object]) -> None:
        """Waits for an event. Fails at the deadline, and if the kubelet would have had to restart a container."""
        deadline = time.monotonic() + DEADLINE
        while True:
            for pod in self.pods.values():
                if pod.process.poll() is not None or pod.probe_failure:
                    raise Failure(pod.probe_failure or f"{pod.name} exited with {pod.process.returncode}")
            if has_happened():
                return
            if time.monotonic() > deadline:
                raise Failure(f"timed out waiting until {what}")
            time.sleep(0.1)

    def wait_until_ready(self, only: Collection[Pod] = ()) -> None:
        pods = only or self.pods.values()
        self.wait(f"{[pod.name for pod in pods]} are ready", lambda: all(pod.is_ready for pod in pods))

    def create(self, ordinal: int, address: str | None = None) -> None:
        """Creates a pod, by default with an address that no pod has had."""
        address = address or "10.244.{}.{}".format(*divmod(next(self.hosts), 256))
        say(f"creating {self.manifest.name}-{ordinal} at {address}")
        self.pods[ordinal] = Pod(self, f"{self.manifest.name}-{ordinal}", address)

    def delete(self, ordinal: int, *, is_graceful: bool = True) -> None:
        pod = self.pods[ordinal]
        say(f"{'stopping' if is_graceful else 'killing'} {pod.name}")
        if is_graceful:
            pod.terminate(has_quorum=len(self.pods) > 1)
        pod.remove()
        del self.pods[ordinal]

    def scale(self, replicas: int) -> None:
        """Creates the missing pods and deletes the surplus ones, and waits until all are ready."""
        spec = self.manifest.spec
        for ordinal in sorted(set(range(replicas)) - set(self.pods)):
            if spec.get("podManagementPolicy") != "Parallel":
                self.wait_until_ready()
            self.create(ordinal)
        for ordinal in sorted(set(self.pods) - set(range(replicas)), reverse=True):
            self.delete(ordinal)
            if spec.get("persistentVolumeClaimRetentionPolicy", {}).get("whenScaled") == "Delete":
                self.delete_claims(ordinal)
        self.wait_until_ready()

    def roll(self, *, emptied: Collection[int] = (), while_down: Callable[[], None] = lambda: None) -> None:
        """Replaces the pods from the highest down, gated only on readiness. Those in `emptied` lose their volume."""
        for ordinal in sorted(self.pods, reverse=True):
            self.delete(ordinal)
            if ordinal in emptied:
                self.delete_claims(ordinal)
            while_down()
            self.create(ordinal)
            self.wait_until_ready([self.pods[ordinal]])
            if self.pods[ordinal].last_response.startswith("200 waiting"):
                raise Failure(
                    f"{self.pods[ordinal].name} is ready only because it misses other nodes, but they all run"
                )
