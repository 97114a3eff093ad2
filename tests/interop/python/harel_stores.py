"""harel's sync and async MongoDB stores, in the legacy and 0.9.0 storage layouts."""

import asyncio
import functools

import pymongo
from motor import motor_asyncio

from harel.engine.aio import facade
from harel.engine.aio_store import AsyncMongoStore
from harel.engine.execution import Execution
from harel.engine.store import MongoStore


class Stores:
    """Creates a harel store per database, all sharing one client."""

    def __init__(self, uri, layout, mode):
        self._layout, self._mode = layout, mode
        if mode == "sync":
            self._client = pymongo.MongoClient(uri)
        else:
            # Create the client on the event loop that harel's facade uses for store calls.
            self._client = facade.run(motor_client, uri)
        if layout == "legacy":
            use_legacy_snapshots()

    def store(self, database):
        store_class = MongoStore if self._mode == "sync" else AsyncMongoStore
        store = store_class(self._client, database)
        store.trace_max = 50
        if self._layout == "legacy":
            store._exes, store._counters = store._db["executions"], store._db["counters"]
        return store


async def motor_client(uri):
    return motor_asyncio.AsyncIOMotorClient(uri)


def use_legacy_snapshots():
    """Limits snapshots to the 18 fields of the legacy layout."""
    newer_fields = {"created_at", "updated_at", "finished_at", "expires_at"}
    Execution.model_dump_json = functools.partialmethod(Execution.model_dump_json, exclude=newer_fields)


class SyncAdapter:
    """Wraps a sync or async store so that its methods can be called synchronously."""

    def __init__(self, store):
        self._store = store

    def __getattr__(self, name):
        method = getattr(self._store, name)
        if asyncio.iscoroutinefunction(method):
            return functools.partial(facade.run, method)
        return method


class NoRelayStore:
    """Hides a store's pending entries, to simulate a process that crashes before its relay runs."""

    def __init__(self, store):
        self._store = store

    def __getattr__(self, name):
        return getattr(self._store, name)

    def pending_outbox(self):
        return []

    def pending_spawns(self):
        return []


class AsyncNoRelayStore(NoRelayStore):
    async def load(self, execution_id):  # harel detects an async store by load being a coroutine function
        return await self._store.load(execution_id)

    async def pending_outbox(self):
        return []

    async def pending_spawns(self):
        return []
