"""Takes the steps of orders.py, each in a function of its own, and ends."""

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


def read_settings():
    return configparser.ConfigParser().read_string("[shop]\nname = tea\n")


def find_duplicates():
    return difflib.SequenceMatcher(None, TEXT, TEXT.title()).ratio()


def read_mail():
    return email.message_from_string(f"From: a@example.org\nSubject: order\n\n{TEXT}").as_string()


def share_costs():
    return sum(fractions.Fraction(1, n) for n in range(1, 60))


def read_page():
    return html.parser.HTMLParser().feed(f"<p class=order><b>{TEXT}</b></p>" * 10)


def list_printers():
    return list(ipaddress.ip_network("10.0.0.0/24").hosts())


def log_items():
    return pprint.pformat(dict.fromkeys(range(12), TEXT))


def split_words():
    return shlex.split(TEXT * 4)


def measure_spread():
    return statistics.stdev(range(200))


def wrap_note():
    return textwrap.fill(TEXT * 20)


def read_items():
    return tomllib.loads("[[item]]\nname = 'tea'\npieces = 2\n" * 6)


for _ in range(1500):
    read_settings()
    find_duplicates()
    read_mail()
    share_costs()
    read_page()
    list_printers()
    log_items()
    split_words()
    measure_spread()
    wrap_note()
    read_items()
