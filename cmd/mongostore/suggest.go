package main

import (
	"context"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// missingCollectionError returns the error for a collection that does not exist. The error suggests other
// databases and prefixes, because the usual cause is a forgotten -db flag.
func (a *app) missingCollectionError(ctx context.Context, name string) error {
	places := a.suggestStoreFlags(ctx)
	fix := "call Store.Setup in the application, or check -db and -prefix"
	if len(places) > 0 {
		fix = "try " + strings.Join(places, ", or ")
	}
	problem := "collection " + a.dbName + "." + name + " does not exist"
	if a.usesDefaultDB {
		problem = "MONGOSTORE_DB is not set, and the default database " + a.dbName + " has no collection " + name
	}
	return &exitError{exitNotFound, problem, fix}
}

// suggestStoreFlags returns up to three combinations of -db and prefix flags that select an existing store.
// Stores in the current database come first.
func (a *app) suggestStoreFlags(ctx context.Context) (flags []string) {
	suffix, flag, defaultPrefix, currentPrefix := "executions", "-prefix ", "", a.collectionPrefix
	if a.useOutbox {
		suffix, flag, defaultPrefix, currentPrefix = "deliveries", "-outbox-prefix ", "outbox_", a.outboxPrefix
	}
	const maxSuggestions, maxDatabases = 3, 100
	others, _ := a.client.ListDatabaseNames(ctx, bson.D{}, options.ListDatabases().SetAuthorizedDatabases(true)) // on error, search only the current database
	others = slices.DeleteFunc(others, func(db string) bool { return slices.Contains([]string{a.dbName, "admin", "config", "local"}, db) })
	for _, db := range append([]string{a.dbName}, others[:min(len(others), maxDatabases)]...) {
		names, _ := a.client.Database(db).ListCollectionNames(ctx, bson.D{{Key: "name", Value: bson.Regex{Pattern: suffix + "$"}}})
		slices.Sort(names)
		for _, name := range names {
			place := "-db " + shellQuoteID(db)
			if prefix := strings.TrimSuffix(name, suffix); prefix != defaultPrefix || currentPrefix != defaultPrefix {
				place += " " + flag + shellQuoteID(prefix)
			}
			if flags = append(flags, place); len(flags) == maxSuggestions {
				return flags
			}
		}
	}
	return flags
}
