"""Converts the table of a Word document to CSV."""

import csv
import sys
from pathlib import Path

import docx


def main(source, target):
    with Path(target).open("w", newline="") as file:
        writer = csv.writer(file)
        for row in docx.Document(source).tables[0].rows:
            writer.writerow([cell.text for cell in row.cells])


main(*sys.argv[1:])
