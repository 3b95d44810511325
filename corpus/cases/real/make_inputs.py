"""Writes the projects that ESLint, Sphinx and Checkstyle work on, and json-server's data."""

import json
import random
from pathlib import Path

WORDS = ["order", "price", "stock", "customer", "invoice", "parcel", "address", "total", "refund"]


def write(path, text):
    file = Path("..", path)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def sentence(length):
    return " ".join(random.choices(WORDS, k=length)).capitalize() + "."


def modules(count):
    for n in range(count):
        used = random.sample(range(max(0, n - 60), n), min(n, 8))
        imports = "".join(f'import {{ part{k} }} from "./part{k}.js";\n' for k in used)
        total = " + ".join(["x", *(f"part{k}(x)" for k in used)])
        write(f"modules/part{n}.js", f"{imports}export const part{n} = (x) => {total};\n")


def manual(chapters, pages):
    contents = "\n\n.. toctree::\n   :glob:\n   :maxdepth: 1\n\n   {}\n"
    write("manual/conf.py", 'project = "Shop"\nhtml_theme = "pydata_sphinx_theme"\n')
    write("manual/index.rst", "Shop\n====" + contents.format("api/index"))
    write("manual/api/index.rst", "API\n===" + contents.format("*/index"))
    for chapter in range(chapters):
        directory = f"manual/api/part{chapter}"
        write(f"{directory}/index.rst", f"Part {chapter}\n========" + contents.format("page*"))
        for page in range(pages):
            write(f"{directory}/page{page}.rst", f"Page {page}\n========\n\n{sentence(40)}\n")


def classes(count):
    for n in range(count):
        methods = "".join(
            f"  /**\n   * {sentence(10)}\n   *\n   * <p>{sentence(10)}\n   * {sentence(10)}\n   *\n"
            f"   * @param count {sentence(5)}\n   * @return {sentence(5)}\n   */\n"
            f"  public int total{k}(int count) {{\n    return count * {k};\n  }}\n\n"
            for k in range(15)
        )
        write(f"classes/Part{n}.java", f"package shop;\n\npublic class Part{n} {{\n{methods}}}\n")


def orders(count):
    rows = [{"id": n + 1, "cents": n % 900, "note": sentence(12)} for n in range(count)]
    products = [{"id": n + 1, "name": sentence(3)} for n in range(200)]
    write("db.json", json.dumps({"orders": rows, "products": products}))


random.seed(7)
modules(600)
manual(8, 16)
classes(150)
orders(80000)
