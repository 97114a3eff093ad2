// Package interop tests mongostore against harel, the Python library whose MongoDB document format it shares.
// Both work on the same documents, also concurrently.
//
// [Execution] preserves every field of a harel execution through a Go round trip. The bridge command exposes
// a Store over JSON lines, and python/bridge_store.py wraps it as a harel ExecutionStore, so that harel's
// store contract tests and its engine can run on mongostore. python/harel_side.py exposes harel's own stores
// over the same protocol.
//
// One test compares package flow/cron with the Python library cronsim.
//
// The tests need Python 3.15 or newer with venv and pip. On first use, scripts/interop-venv installs harel
// from PyPI into the user's cache directory. Set MONGOSTORE_TEST_WITHOUT=interop to skip them.
package interop
