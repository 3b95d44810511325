"""A healthy program with nothing to do, in many of the ways in which Python waits for work."""

import asyncio
import concurrent.futures
import multiprocessing
import queue
import socket
import subprocess
import threading


def take_jobs(jobs):
    while True:
        jobs.get()


def await_shutdown(event):
    event.wait()


def await_change(condition):
    with condition:
        condition.wait()


def await_permit(semaphore):
    semaphore.acquire()


def read_events(address):
    connection = socket.create_connection(address)
    connection.sendall(b"subscribe\n")
    for _ in connection.makefile():
        pass


def read_helper():
    helper = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    for _ in helper.stdout:
        pass


async def consume():
    await asyncio.gather(asyncio.Queue().get(), asyncio.Event().wait())


if __name__ == "__main__":
    pool = multiprocessing.Pool(2)
    executor = concurrent.futures.ThreadPoolExecutor(2)
    executor.submit(int).result()
    for target, *arguments in (
        (take_jobs, queue.Queue()),
        (take_jobs, queue.SimpleQueue()),
        (take_jobs, multiprocessing.Queue()),
        (await_shutdown, threading.Event()),
        (await_shutdown, multiprocessing.Event()),
        (await_change, threading.Condition()),
        (await_permit, threading.Semaphore(0)),
        (read_events, ("127.0.0.1", 8002)),
        (read_helper,),
    ):
        threading.Thread(target=target, args=arguments).start()
    asyncio.run(consume())
