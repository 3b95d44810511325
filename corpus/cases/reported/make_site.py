"""Writes the files of a web site: a list of places on a map, and its start page."""

import json
import random
from pathlib import Path

Path("site").mkdir(exist_ok=True)
chance = random.Random(4)
places = [
    {
        "id": n,
        "name": f"Place {chance.randrange(10**6)}",
        "at": [round(chance.random() * 90, 5), round(chance.random() * 90, 5)],
    }
    for n in range(15000)
]
Path("site/places.json").write_text(json.dumps(places))
Path("site/index.html").write_text("<h1>Places</h1>" * 20)
