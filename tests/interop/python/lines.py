"""The JSON lines protocol: one request {"database", "op", "args"} or one reply per line.

A reply is {"result": ...} or {"error": {"type", "message", ...}}. Snapshots and
events are sent as JSON strings, so that they are not reformatted in transit.
"""

import json
import subprocess
import sys
import traceback

from harel.engine.store import StoreConflict


def serve(operate):
    """Handles requests from stdin until EOF by calling operate(database, op, args)."""
    for line in sys.stdin:
        request = json.loads(line)
        try:
            reply = {"result": operate(request["database"], request["op"], request["args"] or {})}
        except StoreConflict as e:
            reply = {"error": {"type": "conflict", "message": str(e), "expected": e.expected, "found": e.found}}
        except Exception as e:  # report every exception to the client
            traceback.print_exc()
            reply = {"error": {"type": type(e).__name__, "message": str(e)}}
        print(json.dumps(reply), flush=True)


class Peer:
    """A client for a subprocess that serves JSON lines. Not safe for concurrent calls."""

    def __init__(self, command):
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def call(self, op, **args):
        self._process.stdin.write(json.dumps({"op": op, "args": args}) + "\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError("%s: the bridge exited with %s" % (op, self._process.wait()))
        reply = json.loads(line)
        if "error" not in reply:
            return reply["result"]
        error = reply["error"]
        if error["type"] == "conflict":
            raise StoreConflict(json.loads(args["data"])["id"], error["expected"], error["found"])
        raise RuntimeError("%s: %s: %s" % (op, error["type"], error["message"]))

    def close(self):
        self._process.stdin.close()
        if self._process.wait(timeout=20) != 0:
            raise RuntimeError("the bridge exited with %d" % self._process.returncode)
