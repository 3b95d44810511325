"""Puts a logo on each page of a PDF file."""

import sys

from pypdf import PdfReader, PdfWriter


def main(source, logo, target):
    stamp = PdfReader(logo).pages[0]
    writer = PdfWriter()
    for page in PdfReader(source).pages:
        page.merge_page(stamp)
        writer.add_page(page)
    writer.write(target)


main(*sys.argv[1:])
