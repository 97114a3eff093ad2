package main

import (
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
)

// This file selects a store if no flag does, and names the flag that would have found an ID.

// selectOnlyStore selects the queue or the outbox, if that is the database's only store and the command line allows it. After an error,
// connect returns that error, so that the subcommand can first report a mistake in its arguments.
func (a *app) selectOnlyStore(ctx context.Context) {
	cmd := a.line.cmd
	a.mustNameExecutionStore = a.line.hasAnyFlag("flow", "outbox") && !a.useFlow && !a.useOutbox
	namesStore := a.line.hasAnyFlag("flow", "queue", "outbox", "accept-status") // only an execution store has the last one
	if namesStore || cmd.needsNoServer || cmd.opensBothStores || cmd.assumesNoStore {
		return
	}
	only, err := a.connectAndFindOnlyStore(ctx)
	a.connectErr = err
	if only == nil || !a.maySelect(*only) {
		return
	}
	a.useOutbox = only.kind == outboxKind
	a.impliedFlag = "-outbox"
	if !a.useOutbox {
		a.queueName = only.queue
		a.selectStore(true)
		a.impliedFlag = a.queueFlag(only.queue)
	}
	if cmd.changesData {
		a.warnings = append(a.warnings, "using "+a.impliedFlag+", because no other store or queue of database "+a.dbName+" is in use")
	}
}

// maySelect reports whether s differs from the store that the command line selects by default, and no flag or variable points elsewhere.
func (a *app) maySelect(s foundStore) bool {
	hasPrefix := a.line.hasAnyFlag("prefix")
	hasOutboxPrefix := a.line.hasAnyFlag("outbox-prefix")
	switch {
	case s.hasOtherPrefix, s.kind == executionStoreKind:
		return false
	case s.kind == outboxKind:
		return !a.useFlow && (hasOutboxPrefix || !hasPrefix) && a.validateStoreFlags(true) == nil
	case a.queueName == s.queue:
		return !a.useFlow && (hasPrefix || !hasOutboxPrefix)
	}
	return a.queueName == "" && (hasPrefix || !hasOutboxPrefix)
}

func (a *app) connectAndFindOnlyStore(ctx context.Context) (*foundStore, error) {
	if err := a.connectAndValidateNames(ctx); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	if err := a.client.Ping(ctx, readpref.Primary()); err != nil {
		return nil, err
	}
	only, err := a.findOnlyStore(ctx)
	if err != nil && !errors.Is(err, context.Canceled) {
		cause := a.toExitError(err)
		return nil, &exitError{cause.exitCode, "cannot find out which store is in use: " + cause.problem,
			"try again, or select one with -flow, -queue NAME, -outbox or -flow=false"}
	}
	return only, err
}

// findOnlyStore returns the only store that exists, or else the only one that is in use. It returns nil if there are several.
// An outbox does not count beside a queue, just as it does not beside the execution store.
func (a *app) findOnlyStore(ctx context.Context) (only *foundStore, _ error) {
	stores, err := a.findStores(ctx)
	switch {
	case err != nil:
		return nil, err
	case len(stores) == 1:
		return &stores[0], nil
	case a.line.cmd.assumesSoleStore: // a script for a store that is still unused must not purge another, or start its runs there
		return nil, nil
	}
	for _, s := range stores {
		if only != nil && only.kind == queueKind && s.kind == outboxKind {
			continue
		}
		switch isInUse, err := a.isInUse(ctx, s); {
		case err != nil:
			return nil, err
		case !isInUse:
		case only != nil, s.kind == executionStoreKind: // the default applies, whatever the other stores hold
			return nil, nil
		default:
			only = &s
		}
	}
	return only, nil
}

// missingItemError is the error for an ID that the selected store lacks.
type missingItemError struct {
	*exitError
	id string
}

func (e *missingItemError) Unwrap() error { return e.exitError }

// nameStoreWithID returns err. If that reports a missing ID or collection, and only another store has the ID, the result names the flag for
// that store instead of err's fix.
func (a *app) nameStoreWithID(ctx context.Context, args []string, err error) error {
	if err == nil || a.client == nil || len(args) == 0 || !a.isNotFound(err) {
		return err
	}
	id := args[0]
	if missing, ok := errors.AsType[*missingItemError](err); ok {
		id = missing.id
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	stores, _ := a.findStores(ctx)
	stores = slices.DeleteFunc(stores, func(s foundStore) bool {
		return s.hasOtherPrefix || a.line.cmd.impliesFlow && s.kind != queueKind || !a.holdsID(ctx, s, id)
	})
	if len(stores) == 0 || slices.ContainsFunc(stores, a.isSelected) {
		return err
	}
	fix := map[storeKind]string{
		executionStoreKind: "omit -flow, -queue and -outbox for the execution",
		queueKind:          "use " + a.describeQueueFlag(stores[0].queue) + " for the workflow run",
		outboxKind:         "use -outbox for the event or delivery",
	}[stores[0].kind]
	return &exitError{exitNotFound, a.toExitError(err).problem, fix + " with this ID"}
}

func (a *app) isSelected(s foundStore) bool {
	if a.useOutbox {
		return s.kind == outboxKind
	}
	return s.kind != outboxKind && s.prefix == a.names.prefix
}
