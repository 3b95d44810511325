"""Decodes what the kernel has captured of each exchange, with one module per protocol.

To add a protocol, write a `base.Decoder` and list it in `connections.PROTOCOLS`.

The bytes come from any client on the network. Only a short, printable label and a status leave this
package: no query string, ID, key, literal or header value, even with ``--no-redact``. It uses no
library, because it sees only the ends of each message.
"""
