# One of a pool's workers is killed in the middle of a task, as happens when memory runs out.
import os
import signal
import time

from pathos.multiprocessing import ProcessPool


def convert(tile):
    time.sleep(0.05)
    if tile == 5 and not os.environ.get("CURED"):
        os.kill(os.getpid(), signal.SIGKILL)
    return tile


def convert_all():
    with ProcessPool(2) as pool:
        return pool.map(convert, range(12))


print(convert_all())
