"""Writes the files that the four commands read, in the parent directory."""

import random
from pathlib import Path

import docx
from pypdf import PageObject, PdfWriter
from pypdf.generic import DecodedStreamObject, NameObject

WORDS = ["bolt", "nut", "washer", "hinge", "bracket", "spring", "valve", "gasket", "pipe", "clamp"]


def phrase(length):
    return " ".join(random.choices(WORDS, k=length))


def write_inventory(rows):
    document = docx.Document()
    table = document.add_table(rows, 6)
    for cell in table._cells:
        cell.text = phrase(2)
    document.save("../inventory.docx")


def write_drawing(path, pages, strokes):
    writer = PdfWriter()
    for _ in range(pages):
        lines = ["{} {} m {} {} l S".format(*random.sample(range(590), 4)) for _ in range(strokes)]
        stream = DecodedStreamObject()
        stream.set_data("\n".join(lines).encode())
        page = PageObject.create_blank_page(width=595, height=842)
        page[NameObject("/Contents")] = writer._add_object(stream)
        writer.add_page(page)
    writer.write(path)


def write_bibliography(books):
    lines = ["publishers:"]
    for number in range(100):
        lines += [f"  - &house{number}", f"    name: {phrase(2)}", f"    city: {phrase(1)}"]
    lines.append("books:")
    for number in range(books):
        lines += [
            f"  - title: {phrase(4)}",
            f"    year: {random.randrange(1900, 2020)}",
            f"    pages: {random.randrange(50, 900)}",
            f"    publisher: *house{number % 100}",
        ]
    Path("../bibliography.yaml").write_text("\n".join(lines) + "\n")


def write_price_lists(articles):
    old = [f"{number},{phrase(3)},{random.randrange(100, 999)}" for number in range(articles)]
    new = [line + "0" if random.random() < 0.3 else line for line in old]
    Path("../prices-old.csv").write_text("\n".join(old) + "\n")
    Path("../prices-new.csv").write_text("\n".join(new) + "\n")


random.seed(1)
write_inventory(145)
write_drawing("../plans.pdf", 28, 1500)
write_drawing("../logo.pdf", 1, 20)
write_bibliography(750)
write_price_lists(2600)
