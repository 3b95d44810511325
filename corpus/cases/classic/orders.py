"""Handles orders with many small steps of the standard library, none of which takes much."""

import configparser
import difflib
import email
import fractions
import html.parser
import ipaddress
import pprint
import shlex
import statistics
import textwrap
import tomllib

TEXT = "Two boxes of green tea and a kettle, please. "

while True:
    configparser.ConfigParser().read_string("[shop]\nname = tea\n")
    difflib.SequenceMatcher(None, TEXT, TEXT.title()).ratio()
    email.message_from_string(f"From: a@example.org\nSubject: order\n\n{TEXT}").as_string()
    sum(fractions.Fraction(1, n) for n in range(1, 60))
    html.parser.HTMLParser().feed(f"<p class=order><b>{TEXT}</b></p>" * 10)
    list(ipaddress.ip_network("10.0.0.0/24").hosts())
    pprint.pformat(dict.fromkeys(range(12), TEXT))
    shlex.split(TEXT * 4)
    statistics.stdev(range(200))
    textwrap.fill(TEXT * 20)
    tomllib.loads("[[item]]\nname = 'tea'\npieces = 2\n" * 6)
