"""Streams responses and never closes them, so the blocking pool runs out of connections."""

import requests

session = requests.Session()
session.mount("http://", requests.adapters.HTTPAdapter(pool_maxsize=2, pool_block=True))


def download(name):
    return session.get(f"http://127.0.0.1:8002/{name}", stream=True)


responses = [download(name) for name in "abc"]
