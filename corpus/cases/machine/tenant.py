"""One of many small services: its threads take turns computing, for the seconds in its argument."""

import sys
import threading
import time


def render_page():
    return sorted(str(number * 7919 % 10007) for number in range(10000))


def serve(turn, deadline):
    while time.monotonic() < deadline:
        with turn:
            render_page()
        time.sleep(0.001)


def main():
    arguments = threading.Lock(), time.monotonic() + float(sys.argv[1])
    for _ in range(4):
        threading.Thread(target=serve, args=arguments).start()


main()
