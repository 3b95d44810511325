"""Starts etcd or Consul on three hosts, and puts a load on it that times its own requests."""

import http.client
import json
import random
import shutil
import ssl
import time
from contextlib import suppress

import grpc
from hosts import NODES, Hosts, in_background, run

WRITES_PER_SECOND, READS_PER_SECOND = 100, 30
KEYS, KEYS_PER_TRANSACTION = 30_000, 125
QUOTA_BYTES = 32 << 20


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, data: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    return varint(number << 3 | 2) + varint(len(data)) + data


def until(attempt):
    """Return the first result of ``attempt`` that is not None."""
    for _ in range(120):
        with suppress(OSError, KeyError, ValueError, grpc.RpcError):
            if (result := attempt()) is not None:
                return result
        time.sleep(0.25)
    raise SystemExit("the cluster has no leader")


class Etcd:
    """On hosts that are apart, it has kubeadm's settings: mutual TLS, and a plain port for metrics.

    There, only the member of host 0 is called etcd, so that kvtop cannot see the others' processes.
    """

    def __init__(self, hosts: Hosts, program: str, leader: int, flags: list[str]) -> None:
        self.hosts, self.leader, self.writes = hosts, leader, []
        self.tls = self._make_certificates() if hosts.are_apart else None
        self.processes = [hosts.start(n, [*self._command(n, program), *flags]) for n in NODES]
        self.channels = list(map(self._channel, NODES))
        until(self._move_leader)
        for first in range(0, KEYS, KEYS_PER_TRANSACTION):
            keys = range(first, first + KEYS_PER_TRANSACTION)
            puts = (field(1, b"/pods/%06d" % key) + field(2, bytes(200)) for key in keys)
            self._method(leader, "KV/Txn")(b"".join(field(2, field(2, put)) for put in puts))
        # Beside kvtop, all clients use the leader. On their own hosts, they use every member.
        served_by = NODES if hosts.are_apart else [leader]
        put = field(1, b"/lease") + field(2, bytes(100))
        in_background(self._send, "KV/Put", put, WRITES_PER_SECOND, served_by, self.writes)
        in_background(self._send, "KV/Range", field(1, b"/lease"), READS_PER_SECOND, served_by, [])

    def read_everything(self, per_second: int) -> None:
        everything = field(1, b"/pods/") + field(2, b"/pods0")
        in_background(self._send, "KV/Range", everything, per_second, [self.leader], [])

    def fill(self) -> None:
        with suppress(grpc.RpcError):
            for _ in range(64):
                megabyte = field(1, b"/big") + field(2, bytes(1 << 20))
                self._method(self.leader, "KV/Put")(megabyte, timeout=5)

    def raise_alarm(self) -> None:
        """Report a follower's data as corrupt, as etcd's own check does."""
        member = int(self._status(0)["header"]["member_id"])
        activate, corrupt = b"\x08\x01", b"\x18\x02"
        request = activate + b"\x10" + varint(member) + corrupt
        self._method(self.leader, "Maintenance/Alarm")(request, timeout=5)

    def defragment(self) -> None:
        # The slow disk stands in for a database of gigabytes.
        self.hosts.limit_disk(0, 400_000, "bps")
        in_background(self._method(0, "Maintenance/Defragment"), b"")

    def log_in(self, per_second: int) -> None:
        """Enable authentication, and let a client log in again and again."""
        password = field(2, b"example")
        requests = [("RoleAdd", field(1, b"root"))]
        for user in field(1, b"root"), field(1, b"client"):  # The second has the certificate.
            requests += [("UserAdd", user + password), ("UserGrantRole", user + field(2, b"root"))]
        for method, request in (*requests, ("AuthEnable", b"")):
            self._method(self.leader, f"Auth/{method}")(request, timeout=5)
        login = field(1, b"root") + password
        in_background(self._send, "Auth/Authenticate", login, per_second, [self.leader], [])

    def block_clients(self) -> None:
        self.hosts.block_ports(list(map(self._port, NODES)))

    def _port(self, node: int) -> int:
        return 2379 if self.hosts.are_apart else 2379 + 10 * node

    def _command(self, node: int, program: str) -> list[str]:
        hosts, directory, scheme = self.hosts, self.hosts.directory, "https" if self.tls else "http"
        copy = directory / (f"remote{node}" if node and hosts.are_apart else "etcd")
        if not copy.exists():
            shutil.copy(shutil.which(program), copy)
        peers = [f"{scheme}://{hosts.address(n)}:{self._port(n) + 1}" for n in NODES]
        url = f"{scheme}://{hosts.address(node)}:{self._port(node)}"
        line = f"""{copy} --name=n{node} --data-dir={hosts.disk(node)}/etcd
            --initial-cluster={",".join(f"n{n}={peers[n]}" for n in NODES)}
            --listen-peer-urls={peers[node]} --initial-advertise-peer-urls={peers[node]}
            --advertise-client-urls={url} --quota-backend-bytes={QUOTA_BYTES}
            --snapshot-count=10000"""
        if self.tls is None:
            return f"{line} --listen-client-urls={url}".split()
        line += f""" --listen-client-urls=https://127.0.0.1:2379,{url}
            --listen-metrics-urls=http://127.0.0.1:2381"""
        for side in "--", "--peer-":
            line += f""" {side}client-cert-auth=true {side}trusted-ca-file={directory}/ca.crt
                {side}cert-file={directory}/n{node}.crt {side}key-file={directory}/n{node}.key"""
        return line.split()

    def _make_certificates(self) -> ssl.SSLContext:
        at = self.hosts.directory

        def make(name: str, options: str) -> None:
            files = f"-keyout {at}/{name}.key -out {at}/{name}.crt -subj /CN={name}"
            run(f"openssl req -x509 -nodes -days 1 -newkey rsa:2048 {files} {options}")

        signed = f"-CA {at}/ca.crt -CAkey {at}/ca.key -addext basicConstraints=CA:FALSE"
        make("ca", "-addext keyUsage=keyCertSign")
        make("client", signed)
        for node in NODES:
            names = f"IP:127.0.0.1,IP:{self.hosts.address(node)}"
            make(f"n{node}", f"{signed} -addext subjectAltName={names}")
        context = ssl.create_default_context(cafile=at / "ca.crt")
        context.load_cert_chain(at / "client.crt", at / "client.key")
        return context

    def _channel(self, node: int) -> grpc.Channel:
        target = f"{self.hosts.address(node)}:{self._port(node)}"
        options = [
            ("grpc.max_receive_message_length", -1),
            ("grpc.max_reconnect_backoff_ms", 300),
            ("grpc.enable_http_proxy", 0),
        ]
        if self.tls is None:
            return grpc.insecure_channel(target, options)
        names = "ca.crt", "client.key", "client.crt"
        files = [(self.hosts.directory / name).read_bytes() for name in names]
        return grpc.secure_channel(target, grpc.ssl_channel_credentials(*files), options)

    def _method(self, node: int, name: str):
        return self.channels[node].unary_unary(f"/etcdserverpb.{name}")

    def _status(self, node: int) -> dict:
        address = self.hosts.address(node), self._port(node)
        connection = http.client.HTTPConnection(*address, timeout=3)
        if self.tls is not None:
            connection = http.client.HTTPSConnection(*address, timeout=3, context=self.tls)
        connection.request("POST", "/v3/maintenance/status", b"{}")
        return json.load(connection.getresponse())

    def _move_leader(self) -> bool:
        statuses = list(map(self._status, NODES))
        ids = [status["header"]["member_id"] for status in statuses]
        move = self._method(ids.index(statuses[0]["leader"]), "Maintenance/MoveLeader")
        move(b"\x08" + varint(int(ids[self.leader])), timeout=3)
        self._method(self.leader, "KV/Range")(field(1, b"/"), timeout=3)
        return True

    def _send(self, method: str, request: bytes, rate: float, nodes, log: list) -> None:
        """Requests arrive at random, and do not wait for earlier ones."""
        due, methods = time.time(), [self._method(node, method) for node in nodes]
        while True:
            due += random.expovariate(rate)
            time.sleep(max(0, due - time.time()))

            def note(call: grpc.Future, began: float = time.time()) -> None:
                if call.code() is grpc.StatusCode.OK:
                    log.append((time.time(), time.time() - began))

            random.choice(methods).future(request, timeout=5).add_done_callback(note)


class Consul:
    """Three servers on the loopback address. Four clients write, each one request at a time."""

    CLIENTS = 4

    def __init__(self, hosts: Hosts, program: str, leader: int, flags: list[str]) -> None:
        self.writes = []
        self.processes = [
            hosts.start(n, [*self._command(hosts, n, program), *flags]) for n in NODES
        ]
        self.leader = until(lambda: next(filter(self._leads, NODES), None))
        for _ in range(self.CLIENTS):
            in_background(self._write)

    def _command(self, hosts: Hosts, node: int, program: str) -> list[str]:
        line = f"""{program} agent -server -bootstrap-expect 3 -node n{node} -bind 127.0.0.1
            -data-dir {hosts.disk(node)}/consul -http-port 850{node} -server-port 830{node}
            -serf-lan-port 831{node} -serf-wan-port -1 -dns-port -1 -retry-join 127.0.0.1:8310
            -retry-interval 300ms -disable-host-node-id -hcl disable_update_check=true
            -hcl performance{{raft_multiplier=1}}"""
        return line.split()

    def _leads(self, node: int) -> bool:
        connection = http.client.HTTPConnection("127.0.0.1", 8500 + node, timeout=3)
        connection.request("GET", "/v1/agent/self")
        return json.load(connection.getresponse())["Stats"]["raft"]["state"] == "Leader"

    def _write(self) -> None:
        node = self.leader
        connection = http.client.HTTPConnection("127.0.0.1", 8500 + node, timeout=5)
        while True:
            began = time.time()
            try:
                connection.request("PUT", f"/v1/kv/key{random.randrange(1000)}", "v" * 100)
                if connection.getresponse().read() == b"true":
                    self.writes.append((time.time(), time.time() - began))
            except (OSError, http.client.HTTPException):
                node = (node + 1) % len(NODES)
                connection = http.client.HTTPConnection("127.0.0.1", 8500 + node, timeout=5)
            time.sleep(max(0, began + self.CLIENTS / WRITES_PER_SECOND - time.time()))
