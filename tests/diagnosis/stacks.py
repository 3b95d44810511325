"""Frames for made-up stacks, with the names and paths that real libraries have."""

from __future__ import annotations

from kvtop.model.profile.frames import Frame, FrameKind

STDLIB = "/usr/lib/python3.13"


def app(name: str, line: int = 1) -> Frame:
    """Return a Python frame of the application."""
    return Frame(name, "shop.py", FrameKind.MANAGED, "/srv/shop.py", line)


def stdlib(name: str, file: str, line: int = 9) -> Frame:
    return Frame(name, file.rpartition("/")[2], FrameKind.MANAGED, f"{STDLIB}/{file}", line)


def package(name: str, file: str) -> Frame:
    return stdlib(name, f"site-packages/{file}")


def asyncio_call(name: str) -> Frame:
    return stdlib(name, "asyncio/locks.py")


def java(name: str) -> Frame:
    return Frame(
        name, "Java", FrameKind.MANAGED, f"java/java.base@17/{name.partition('.')[0]}.java", 9
    )


def java_native(name: str) -> Frame:
    return Frame(name, "Java", FrameKind.MANAGED, "java/java.base@17/Native Method")


EVENT_LOOP = (
    app("<module>", 40),
    stdlib("run", "asyncio/runners.py", 10),
    stdlib("BaseEventLoop._run_once", "asyncio/base_events.py", 0),
)
SELECT = stdlib("EpollSelector.select", "selectors.py", 451)
SOCKET_READ = stdlib("SocketIO.readinto", "socket.py", 719)
CONDITION_WAIT = stdlib("Condition.wait", "threading.py")
COMMUNICATE = stdlib("Popen._communicate", "subprocess.py")
POOL_RESULT = stdlib("IMapIterator.next", "multiprocessing/pool.py")
HTTP_POST = package("Session.post.<locals>.send", "requests/sessions.py")
DB_CONNECT = package("Connection.connect", "psycopg/connection.py")
REDIS_GET = package("Redis.get", "redis/asyncio/a.py")
CELERY_WORKER = package("Consumer.start", "celery/worker/consumer.py")
FLASK = package("Flask.dispatch", "flask/app.py")
AIOHTTP = package("handle", "aiohttp/web.py")
JAVA_PARK = java("LockSupport.park"), java_native("Unsafe.park")
NATIVE_READ = ("main shop", "read libc.so.6")
