package main

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

const grantAdvice = "grant the privileges in docs/privileges.md#privileges"

// checkDatabaseHasStore lists the collections and queues for the later checks. It reports a problem if it finds no store that the user may
// read.
func checkDatabaseHasStore(ctx context.Context, x *checkup) error {
	x.findLimits(ctx)
	if err := x.readCollections(ctx); err != nil {
		x.skipRemainingChecks = true
		return err
	}
	if err := x.findQueues(ctx); err != nil {
		x.skipRemainingChecks = len(x.requiredCollections()) == 0 && len(x.queues) == 0
		return err
	}
	if x.hasExecutionsCollection() && !x.useOutbox || x.hasOutbox() || len(x.queues) > 0 {
		x.notePrefixWithoutStore()
		return nil
	}
	name := x.selectedCollection()
	if !x.forbidden[name] {
		x.skipRemainingChecks = true
		return x.missingCollectionError(ctx, name)
	}
	if login, err := x.readLogin(ctx); err == nil && len(login.Users) == 0 {
		x.skipRemainingChecks = true
		x.addFinding(severityBad, "the server requires a login, so no store was checked", "add a user and password to the connection string")
		return nil
	}
	fix := "check -db and the flags that select the store, or " + grantAdvice
	for _, flags := range x.suggestStoreFlags(ctx) {
		fix += ", or try " + flags
	}
	x.addFinding(severityBad, "this user may not read "+x.dbName+"."+name+", so no store was checked", fix)
	return nil // the next check names the missing privileges
}

// readCollections sets x.collections, x.forbidden and x.knowsOnlyNames.
func (x *checkup) readCollections(ctx context.Context) error {
	x.collections = map[string]*mongo.CollectionSpecification{}
	x.forbidden = map[string]bool{}
	found, err := x.database.ListCollectionSpecifications(ctx, bson.D{})
	for i := range found {
		x.collections[found[i].Name] = &found[i]
	}
	if !mongox.IsRejection(err) {
		return err
	}
	x.knowsOnlyNames = true
	names, _, err := listCollectionNames(ctx, x.database, bson.D{})
	if err != nil && !mongox.IsRejection(err) { // the server rejects a user without any privilege in the database
		return err
	}
	probed := []string{x.names.executions, x.names.deliveries, x.names.notifications, x.names.outboxNotifications}
	if x.limits != nil {
		probed = append(probed, x.names.limits, x.names.limitNotifications)
	}
	for _, name := range probed {
		if slices.Contains(names, name) {
			continue
		}
		state, err := x.probeCollection(ctx, name)
		if err != nil {
			return err
		}
		x.forbidden[name] = state == collectionForbidden
		if state == collectionPresent {
			names = append(names, name)
		}
	}
	for _, name := range names {
		x.collections[name] = &mongo.CollectionSpecification{Name: name}
	}
	return nil
}

// notePrefixWithoutStore reports a missing store if the user has given a prefix for it. Without a prefix, a missing
// store is not worth a note, because an application may use only the other store.
func (x *checkup) notePrefixWithoutStore() {
	const problem = " does not exist, so that store was not checked"
	if name := x.names.executions; x.configPrefix != "" && len(x.queues) == 0 && !x.hasExecutionsCollection() && !x.forbidden[name] {
		x.addFinding(severityNote, name+problem, "check -prefix and MONGOSTORE_PREFIX")
	}
	if name := x.names.deliveries; x.outboxPrefix != "outbox_" && !x.useFlow && !x.hasOutbox() && !x.forbidden[name] {
		x.addFinding(severityNote, name+problem, "check -outbox-prefix and MONGOSTORE_OUTBOX_PREFIX")
	}
}

func (x *checkup) hasExecutionsCollection() bool {
	return x.collections[x.names.executions] != nil
}

// hasOutbox reports whether there is an outbox to check. It is false if a queue is selected, because doctor then checks only that queue.
func (x *checkup) hasOutbox() bool {
	return !x.useFlow && x.collections[x.names.deliveries] != nil
}

// seesNoStore reports whether the user may not read the selected store, and there is no outbox or queue to check instead.
func (x *checkup) seesNoStore() bool {
	return x.forbidden[x.selectedCollection()] && !x.hasOutbox() && len(x.queues) == 0
}

// requiredCollections returns the collections on which an application needs privileges.
func (x *checkup) requiredCollections() (names []string) {
	if x.hasExecutionsCollection() || x.seesNoStore() && !x.useOutbox {
		names = append(names, x.names.executions, x.names.counters)
	}
	if x.useFlow {
		names = append(names, x.names.checkpoints)
	}
	if x.limits != nil {
		names = append(names, x.names.limits)
	}
	if x.hasOutbox() || x.seesNoStore() && x.useOutbox {
		names = append(names, x.names.deliveries, x.names.events, x.names.keys)
	}
	return names
}

// ofExecutions restricts a check to a database with the execution store or the selected queue.
func ofExecutions(check doctorCheck) doctorCheck {
	return func(ctx context.Context, x *checkup) error {
		return x.runIfPresent(ctx, x.names.executions, check)
	}
}

// ofStores leaves a check out if x has no store to check. That happens if the database has only queues, each of which has its own checkup.
func ofStores(check doctorCheck) doctorCheck {
	return func(ctx context.Context, x *checkup) error {
		if len(x.requiredCollections()) == 0 {
			return errNotApplicable
		}
		return check(ctx, x)
	}
}

// ofOutbox restricts a check to a database with an outbox, and leaves it out if a queue is selected.
func ofOutbox(check doctorCheck) doctorCheck {
	return func(ctx context.Context, x *checkup) error {
		if x.useFlow {
			return errNotApplicable
		}
		return x.runIfPresent(ctx, x.names.deliveries, check)
	}
}

func (x *checkup) runIfPresent(ctx context.Context, collection string, check doctorCheck) error {
	switch {
	case x.forbidden[collection]:
		x.skipForbidden(collection)
		return nil
	case x.collections[collection] == nil:
		return errNotApplicable
	}
	return check(ctx, x)
}

func (x *checkup) skipForbidden(collection string) {
	x.skipCheck("this user may not read "+x.dbName+"."+collection, "if the application uses that collection, "+grantAdvice)
}
