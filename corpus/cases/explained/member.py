"""member.py NUMBER tick|snapshot: a member of a replicated dictionary, with an HTTP interface."""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.batteries import ReplDict

number, problem = int(sys.argv[1]), sys.argv[2]
addresses, settings = [f"127.0.0.1:{8010 + n}" for n in range(3)], ReplDict()
# Member 0 times out first, and so becomes the leader.
options = {"raftMinTimeout": 3, "raftMaxTimeout": 3.4} if number else {}
if problem == "snapshot":
    settings.rawData().update({f"key{n}": str(n * n) for n in range(25000)})
    options |= {"appendEntriesUseBatch": False, "logCompactionMinTime": 2}
    options |= {"fullDumpFile": f"dump{number}.bin", "useFork": False}
raft = SyncObj(addresses.pop(number), addresses, SyncObjConf(**options), consumers=[settings])


class Handler(BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1

    def do_GET(self):
        settings.set(self.path, "on", sync=True, timeout=5)
        self.send_response_only(200)
        self.send_header("Content-Length", 0)
        self.end_headers()


ThreadingHTTPServer(("127.0.0.1", 8000 + number), Handler).serve_forever()
