package main

import (
	"context"
	"flag"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

const restoreProcedure = "docs/backups.md#restoring-a-backup"

// restoredStore is the execution store or the store of a queue.
type restoredStore struct {
	*mongostore.Store
	counters  string // the name of its collection of counters
	queueName string
	isQueue   bool
}

var afterRestoreCmd = subcommand{
	name:           "after-restore",
	defineFlags:    afterRestoreCommand,
	changesData:    true,
	assumesNoStore: true,
	summary:        "keep a restored database from reusing entry IDs or repeating effects",
	help: `  Run it before any process of the application starts. It covers the execution
  store and every workflow queue with the selected -prefix.
  With workflows, add -pause, and follow docs/backups.md#restoring-a-backup.
`,
}

func afterRestoreCommand(flags *flag.FlagSet) commandFunc {
	pauses := flags.Bool("pause", false, "also pause all unfinished runs and schedules, and list those that need a check")
	resumes := flags.Bool("resume", false, "only end the pauses that -pause has begun")
	return func(ctx context.Context, a *app, _ []string) error {
		switch {
		case a.useOutbox:
			return usageErrorf("after-restore cannot be used with -outbox, because the IDs of outbox events do not come from a counter")
		case *pauses && *resumes:
			return usageErrorf("-pause cannot be used with -resume")
		}
		stores, err := a.openAllStores(ctx)
		switch {
		case err != nil:
		case *resumes:
			return a.resumeRestoredRuns(ctx, stores)
		case *pauses:
			err = a.pauseRestoredRuns(ctx, stores)
		case slices.ContainsFunc(stores, func(s restoredStore) bool { return s.isQueue }):
			a.logf("without -pause, the restored workflow runs may repeat or undo effects; see %s", restoreProcedure)
		}
		if err != nil {
			return err
		}
		var names []string
		var changes []itemChange
		for _, s := range stores {
			names = append(names, s.counters)
			changes = append(changes, func(ctx context.Context) (err error) {
				if err = s.AfterRestore(ctx); err == nil {
					a.logf("raised the sequence numbers of events and children in %s.%s", a.dbName, s.counters)
				}
				return err
			})
		}
		a.logf("all processes of the application must be stopped from before the restore until this command has succeeded")
		effect := "skip all sequence numbers issued so far (" + strings.Join(names, ", ") + ")"
		return a.applyEach(ctx, plannedChange{singularNoun: "store", pluralNoun: "stores", effectDescription: effect}, changes...)
	}
}

// openAllStores opens the execution store, if it exists, and every queue with the selected Config.Prefix. It ignores -flow and -queue,
// because any store that after-restore left out would reuse event IDs.
func (a *app) openAllStores(ctx context.Context) (stores []restoredStore, err error) {
	a.selectStore(false)
	if err := a.connectAndValidateNames(ctx); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	collections, isPartial, err := listCollectionNames(ctx, a.client.Database(a.dbName), bson.D{})
	if err != nil {
		return nil, err
	}
	if isPartial {
		a.logf("this user may not list all collections; a store or queue on which it has no privileges needs a call by another user")
	}
	slices.Sort(collections)
	for _, name := range collections {
		prefix, isStore := strings.CutSuffix(name, "executions")
		queueName, isQueue := a.queueWithPrefix(prefix)
		switch {
		case !isStore, isLimitsPrefix(prefix): // limits create no events or children, so they have no IDs to protect
			continue
		case prefix != a.configPrefix && !isQueue:
			if slices.Contains(collections, prefix+"counters") {
				a.logf("%s.%s has another prefix, and needs a call of its own with -prefix", a.dbName, name)
			}
			continue
		}
		store, err := a.newStoreWithPrefix(ctx, prefix, nil)
		if err != nil {
			return nil, err
		}
		stores = append(stores, restoredStore{store, prefix + "counters", queueName, isQueue})
	}
	if len(stores) == 0 {
		return nil, a.missingCollectionError(ctx, a.names.executions)
	}
	return stores, nil
}
