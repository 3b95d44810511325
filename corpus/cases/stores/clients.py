"""The stores' clients: clients.py FUNCTION

A load_ function sends at random times, and logs each operation in requests.jsonl as load.py does.
The others prepare a store, and end. Libraries are imported where needed, to start quickly.
"""

import http.client
import itertools
import json
import os
import random
import socket
import struct
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

PORT = 8000
LIFETIME_SECONDS = 120
IS_CURED = bool(os.environ.get("CURED"))
this_thread = threading.local()


def timed(route, action):
    start, ok = time.monotonic(), True
    try:
        action()
    except Exception as error:
        ok = False
        vars(this_thread).clear()
        print(route, repr(error)[:200], flush=True)
    entry = {"route": route, "start": start, "end": time.monotonic(), "ok": ok}
    log.write(json.dumps(entry) + "\n")


def every(per_second, route, action, clients=8):
    """Start an operation at random times, or later if all its clients are busy."""

    def send():
        chance, pool = random.Random(route), ThreadPoolExecutor(clients)
        free = threading.Semaphore(clients)
        while True:
            time.sleep(chance.expovariate(per_second))
            free.acquire()
            pool.submit(timed, route, action).add_done_callback(lambda _: free.release())

    threading.Thread(target=send, daemon=True).start()


def own_connection(connect):
    if not hasattr(this_thread, "connection"):
        this_thread.connection = connect()
    return this_thread.connection


def dial():
    connection = socket.create_connection(("127.0.0.1", PORT), 60)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection, connection.makefile("rb")


def varint(n):
    return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)


# etcd


def field(number, data):
    """Encode a protobuf field of bytes."""
    return bytes([number << 3 | 2]) + varint(len(data)) + data


def etcd_method(name):
    import grpc

    return grpc.insecure_channel(f"127.0.0.1:{PORT}").unary_unary(f"/etcdserverpb.KV/{name}")


def pod(n):
    return b"/pods/%07d" % n


def fill_etcd():
    transact = etcd_method("Txn")
    for first in range(0, 300_000, 1000):
        puts = (field(1, pod(n)) + field(2, b"x" * 60) for n in range(first, first + 1000))
        transaction = b"".join(field(2, field(2, put)) for put in puts)
        for _ in range(50):  # A busy machine has elections.
            with suppress(Exception):
                transact(transaction)
                break
            time.sleep(0.5)
        else:
            sys.exit("etcd does not answer")


def load_etcd():
    get, put, pages = etcd_method("Range"), etcd_method("Put"), itertools.count(0, 100)
    limit_of_100 = b"\x18\x64"

    def page():
        first = next(pages)
        end = pod(first + 100) if IS_CURED else b"/pods0"
        get(field(1, pod(first)) + field(2, end) + limit_of_100)

    every(5, "page", page, clients=1)
    every(30, "get", lambda: get(field(1, pod(random.randrange(300_000)))))
    every(
        20, "put", lambda: put(field(1, b"/leases/%d" % random.randrange(50)) + field(2, b"held"))
    )


# NATS

SUBJECTS = 1 if IS_CURED else 1024
MESSAGE = "x" * 200


def nats_connect():
    connection, lines = dial()
    lines.readline()
    inbox = f"_INBOX.{random.getrandbits(48)}"
    options = '{"verbose":false,"headers":true,"no_responders":true}'
    connection.sendall(f"CONNECT {options}\r\nSUB {inbox} 1\r\n".encode())
    return connection, lines, inbox


def nats_ask(subjects, body):
    connection, lines, inbox = own_connection(nats_connect)
    messages = (f"PUB {subject} {inbox} {len(body)}\r\n{body}\r\n" for subject in subjects)
    connection.sendall("".join(messages).encode())
    left = len(subjects)
    while left:
        line = lines.readline()
        assert line and not line.startswith(b"HMSG"), line
        if line.startswith(b"PING"):
            connection.sendall(b"PONG\r\n")
        elif line.startswith(b"MSG"):
            answer, left = lines.readline(), left - 1
            assert b'"error"' not in answer, answer


def nats_ask_until_done(subjects, body):
    for _ in range(200):
        try:
            own_connection(nats_connect)[0].settimeout(2 if len(subjects) == 1 else 60)
            return nats_ask(subjects, body)
        except (AssertionError, OSError):
            vars(this_thread).clear()
            time.sleep(0.2)
    sys.exit("JetStream does not answer")


def nats_subjects(kinds, count):
    return [f"of{kinds}.{random.randrange(kinds)}" for _ in range(count)]


def fill_nats():
    for kinds in 1, 1024:
        stream = {"name": f"OF{kinds}", "subjects": [f"of{kinds}.*"]}
        stream |= {"max_msgs": 100_000, "num_replicas": 3, "storage": "file"}
        nats_ask_until_done([f"$JS.API.STREAM.CREATE.OF{kinds}"], json.dumps(stream))
        for _ in range(101):
            nats_ask_until_done(nats_subjects(kinds, 1000), MESSAGE)


def wait_for_nats():
    nats_ask_until_done(nats_subjects(SUBJECTS, 1), MESSAGE)


def load_nats():
    every(8, "publish 100", lambda: nats_ask(nats_subjects(SUBJECTS, 100), MESSAGE), clients=2)


# PgBouncer


def load_pgbouncer():
    import psycopg

    address = f"host=127.0.0.1 port={PORT} user=postgres sslmode=disable"

    def query(connection):
        connection.execute("SELECT customer FROM orders WHERE id = %s", [random.randrange(1000)])

    def session():
        with psycopg.connect(address, autocommit=True, prepare_threshold=None) as connection:
            for route in "first query", "later query", "later query":
                timed(route, partial(query, connection))
                time.sleep(0.1)

    every(25, "session", session, clients=12)


# Mosquitto

CONNECT, PUBLISH_RETAINED, PUBLISH_AT_LEAST_ONCE, PUBACK = 0x10, 0x31, 0x32, 0x40


def mqtt_packet(kind, *parts):
    data = b"".join(parts)
    return bytes([kind]) + varint(len(data)) + data


def mqtt_text(text):
    return struct.pack(">H", len(text)) + text


def mqtt_connect():
    connection, lines = dial()
    name = mqtt_text(b"sensor%d" % random.getrandbits(32))
    connection.sendall(mqtt_packet(CONNECT, mqtt_text(b"MQTT"), b"\x04\x02\x00\x00", name))
    lines.read(4)
    return connection, lines


def mqtt_publish():
    connection, lines = own_connection(mqtt_connect)
    topic = mqtt_text(b"plant/temperature")
    connection.sendall(mqtt_packet(PUBLISH_AT_LEAST_ONCE, topic, b"\x00\x01", b"21.5"))
    assert lines.read(4)[0] == PUBACK


def fill_mosquitto():
    connection, _ = own_connection(mqtt_connect)
    for n in range(200_000):
        topic = mqtt_text(b"devices/%d/%d/state" % divmod(n, 500))
        connection.sendall(mqtt_packet(PUBLISH_RETAINED, topic, b"x" * 500))
    mqtt_publish()


def load_mosquitto():
    every(60, "publish", mqtt_publish, clients=50)


# RQ


def load_rq():
    from redis import Redis
    from rq import Queue

    queue = Queue(connection=Redis("127.0.0.1", PORT))

    def job():
        queued = queue.enqueue("invoices.send_invoice", random.randrange(1000))
        assert queued.latest_result(timeout=20).return_value

    every(3, "job", job, clients=1)


# Consul

MAX_IDLE_SECONDS = 4


def consul(path, method="GET", body=None):
    """Return the headers of the response."""
    if time.time() - getattr(this_thread, "used", 0) > MAX_IDLE_SECONDS:
        vars(this_thread).clear()
    connection = own_connection(lambda: http.client.HTTPConnection("127.0.0.1", PORT, timeout=900))
    connection.request(method, f"/v1/{path}", None if body is None else json.dumps(body).encode())
    response = connection.getresponse()
    text, this_thread.used = response.read(), time.time()
    assert response.status < 400, text
    return response.headers


def load_consul():
    def watch(path):
        headers = consul(f"{path}?wait=30s&index={getattr(this_thread, 'index', 0)}")
        this_thread.index = headers["X-Consul-Index"]

    for n in range(20):
        service = {"Name": f"shop{n % 4}", "ID": f"shop{n}", "Port": 9000 + n}
        service["Check"] = {"TTL": "10m", "Status": "passing"}
        consul("agent/service/register", "PUT", service)
        consul(f"kv/state/{n}", "PUT", n)
    keys = [f"kv/state/{n}" for n in range(6)]
    services = [f"health/service/shop{n}" for n in range(4)]
    for path in *keys, *services, "kv/config/rare":
        every(1000, "blocking query", partial(watch, path), clients=1)
    every(10, "put", lambda: consul(f"kv/state/{random.randrange(20)}", "PUT", time.time()))
    every(50, "get", lambda: consul(f"kv/state/{random.randrange(20)}"))
    every(20, "health", lambda: consul(f"health/service/shop{random.randrange(4)}"))
    every(4, "pass", lambda: consul(f"agent/check/pass/service:shop{random.randrange(20)}", "PUT"))


function = globals()[sys.argv[1]]
if sys.argv[1].startswith("load_"):
    with Path("requests.jsonl").open("w", buffering=1) as log:
        function()
        time.sleep(LIFETIME_SECONDS)
        os._exit(0)  # A normal exit would wait for the pools' threads.
else:
    function()
