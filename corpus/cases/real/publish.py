"""Publishes ten releases of twenty packages to Verdaccio."""

import base64
import hashlib
import itertools
import json
import random
from urllib.request import Request, urlopen

for package, minor in itertools.product(range(1, 21), range(10)):
    name, version, content = f"part{package}", f"1.{minor}.0", random.randbytes(20000)
    url, file = f"http://127.0.0.1:8000/{name}", f"{name}-{version}.tgz"
    dist = {"tarball": f"{url}/-/{file}", "shasum": hashlib.sha1(content).hexdigest()}
    document = {
        "name": name,
        "dist-tags": {"latest": version},
        "versions": {version: {"name": name, "version": version, "dist": dist}},
        "_attachments": {file: {"data": base64.b64encode(content).decode()}},
    }
    headers = {"Content-Type": "application/json"}
    urlopen(Request(url, json.dumps(document).encode(), headers, method="PUT")).close()
