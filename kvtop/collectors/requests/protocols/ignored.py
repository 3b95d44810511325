"""Messages that are recognized only so that they do not count as requests."""

from __future__ import annotations

import re

from kvtop.collectors.requests.protocols.base import CONTROL, Decoder, Message, Request

_WEBSOCKET_FRAME = re.compile(rb"[\x81\x82\x88-\x8a\xc1\xc2][\x80-\xff]")
_JVM_THREAD_DUMP = b"1\0threaddump\0"


class Ignored(Decoder):
    """Recognizes WebSocket frames (RFC 6455), and kvtop's own requests for thread dumps."""

    def request(self, message: Message) -> Request | None:
        """Recognize a message."""
        if _WEBSOCKET_FRAME.match(message.head) or message.head.startswith(_JVM_THREAD_DUMP):
            return Request(CONTROL)
        return None
