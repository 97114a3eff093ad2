"""Runs harel's engine on harel's store and on mongostore, and compares their contents.

    parity.py URI DATABASE BRIDGE...

harel's store uses DATABASE; mongostore uses the database in the BRIDGE command. Fails at
the first difference. Otherwise prints the number of executions and the IDs of expired sessions.
"""

import json
import sys

from harel.spec import states

from bridge_store import BridgeStore
from harel_stores import Stores
from scenarios import Clock, Engine


class FakeUUID:
    """Replaces the uuid module with a deterministic sequence of IDs."""

    def __init__(self):
        self._count = 0

    def uuid4(self):
        self._count += 1
        self.hex = "%032x" % self._count
        return self


def read_all(store):
    """Returns everything that can be read from a store."""
    rows = store.list_executions(limit=1000).items
    seen = {"rows": [row.model_dump(mode="json") for row in rows]}
    for row in rows:
        seen["load " + row.id] = store.load(row.id).model_dump(mode="json")
        seen["trace " + row.id] = store.read_trace(row.id)
    seen["outbox"] = [(e.seq, e.target_id, e.event.model_dump(mode="json")) for e in store.pending_outbox()]
    seen["spawns"] = [vars(e) for e in store.pending_spawns()]
    seen["timers"] = sorted(store.due_timers(1e10))
    return seen


def run_engine(store):
    """Returns the store's contents after writing, after finishing, and after purging a parent and its children."""
    states.uuid = FakeUUID()
    engine = Engine(store, Clock())
    engine.write()
    written = read_all(store)
    engine.finish()
    ended = read_all(store)
    # Purging must also remove events that other executions have pending for the purged one.
    store.commit(store.load("plain-bare"), [("fork-done", states.Event(kind="Late")), (None, states.Event(kind="Stays"))])
    assert engine.runner.purge("fork-done")
    return {"written": written, "ended": ended, "purged": read_all(store)}


def main():
    uri, database, *bridge = sys.argv[1:]
    bridged = BridgeStore(bridge)
    expected, found = run_engine(Stores(uri, "harel", "sync").store(database)), run_engine(bridged)
    bridged.close()
    for stage, contents in expected.items():
        for key, value in contents.items():
            # Compare as JSON text, which distinguishes 1, 1.0 and true, and preserves key order.
            theirs, ours = json.dumps(value), json.dumps(found[stage].get(key))
            if theirs != ours:
                sys.exit("%s, %s: harel's store has\n%s\nmongostore has\n%s" % (stage, key, theirs, ours))
    ended = found["ended"]["rows"]
    expired = [row["id"] for row in ended if row["definition_id"] == "Session" and row["outcome"] == "expired"]
    print(json.dumps({"executions": len(ended), "expired": expired}))


if __name__ == "__main__":
    main()
