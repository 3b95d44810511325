"""Chooses the encoding of each event in a recording."""

from __future__ import annotations

from kvtop.formats.recording.codec import DecodeError, Decoder, pack
from kvtop.formats.recording.exchanges import EXCHANGES, decode_requests, encode_requests
from kvtop.formats.recording.samples import Line, SampleDecoder, SampleEncoder
from kvtop.formats.recording.threads import (
    THREADS,
    check_observations,
    decode_observations,
    encode_observations,
)
from kvtop.model.events import Batch, Event, RequestObservations, ThreadObservations


def encode_event(event: Event, samples: SampleEncoder) -> list[Line]:
    """Return the lines of an event, including the definitions that it needs."""
    if isinstance(event, Batch):
        return samples.lines(type(event).__name__, event.samples)
    if isinstance(event, ThreadObservations):
        return list(encode_observations(event))
    if isinstance(event, RequestObservations):
        return [encode_requests(event)]
    return [pack(event)]


def decode_event(line: Line, decoder: Decoder, samples: SampleDecoder) -> Event | None:
    """Return the event in a line, or None for definitions. Raises DecodeError and LimitError."""
    if samples.define(line):
        return None
    if samples.is_batch(line):
        return samples.batch(line)
    if line[0] == EXCHANGES:
        return decode_requests(line, decoder)
    if line[0] == RequestObservations.__name__:
        raise DecodeError("observations of requests must be stored as columns")
    is_columnar = line[0] == THREADS
    event: Event = decode_observations(line, decoder) if is_columnar else decoder.value(Event, line)
    if isinstance(event, ThreadObservations):
        check_observations(event)
    return event
