package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	"github.com/execstore/mongostore/tests/compat/surface"
)

// populate maps the database of each suite to a function that writes it, and returns the values read from it.
var populate = map[string]func(ctx context.Context, uri string, db *mongo.Database) (map[string]any, error){
	"incident": func(ctx context.Context, _ string, db *mongo.Database) (map[string]any, error) {
		writeErr := stored.WriteIncident(ctx, db)
		read, err := stored.ReadIncident(ctx, db)
		return map[string]any{"incident": read}, errors.Join(writeErr, err)
	},
	"controls": func(ctx context.Context, uri string, db *mongo.Database) (map[string]any, error) {
		writeErr := stored.WriteControls(ctx, uri, db)
		read, err := stored.ReadControls(ctx, db)
		return map[string]any{"controls": read}, errors.Join(writeErr, err)
	},
	"flow": func(ctx context.Context, uri string, db *mongo.Database) (map[string]any, error) {
		writeErr := stored.WriteFlow(ctx, uri, db)
		plain, plainErr := stored.ReadFlow(ctx, db, "")
		binary, binaryErr := stored.ReadFlow(ctx, db, stored.Binary)
		return map[string]any{"flow": plain, stored.Binary + "flow": binary}, errors.Join(writeErr, plainErr, binaryErr)
	},
	"features": func(ctx context.Context, uri string, db *mongo.Database) (map[string]any, error) {
		writeErr := stored.WriteFeatures(ctx, uri, db)
		read, err := stored.ReadFeatures(ctx, db)
		return map[string]any{"features": read}, errors.Join(writeErr, err)
	},
	"sagas": func(ctx context.Context, uri string, db *mongo.Database) (map[string]any, error) {
		if err := stored.WriteSagas(ctx, uri, db); err != nil {
			return nil, err // ReadSagas could wait forever for a reply
		}
		read, err := stored.ReadSagas(ctx, db)
		return map[string]any{"sagas": read}, err
	},
	"recovery": func(ctx context.Context, _ string, db *mongo.Database) (map[string]any, error) {
		writeErr := stored.WriteRecovery(ctx, db)
		read, err := stored.ReadRecovery(ctx, db)
		return map[string]any{"recovery": read}, errors.Join(writeErr, err)
	},
	"guards": func(ctx context.Context, _ string, db *mongo.Database) (map[string]any, error) {
		writeErr := stored.WriteGuards(ctx, db)
		read, err := stored.ReadGuards(ctx, db)
		return map[string]any{"guards": read}, errors.Join(writeErr, err)
	},
}

// recordSuites dumps the database of each suite, and records the command and the monitor on restored copies.
func recordSuites(ctx context.Context, dir, command string) error {
	uri := os.Getenv(mongostoretest.EnvRSURI)
	for _, suite := range surface.Suites {
		name := filepath.Join(dir, suite.Database)
		err := errors.Join(
			withDatabase(ctx, mongostoretest.EnvRSURI, func(client *mongo.Client, database string) error {
				results, err := populate[suite.Database](ctx, uri, client.Database(database))
				return errors.Join(err, writeFixtures(ctx, client.Database(database), name, results))
			}),
			recordFacts(ctx, name, name+surface.CommandSuffix, func(ctx context.Context, db *mongo.Database) ([]string, error) {
				return suite.Command(ctx, command, uri, db)
			}),
			recordFacts(ctx, name, name+surface.MonitorSuffix, suite.Monitor),
		)
		if err != nil {
			return fmt.Errorf("%s: %w", suite.Database, err)
		}
	}
	return nil
}

// recordFacts restores name.jsonl, and writes the facts that record returns for it to file.
func recordFacts(ctx context.Context, name, file string, record func(context.Context, *mongo.Database) ([]string, error)) error {
	dump, err := os.ReadFile(name + ".jsonl")
	if err != nil {
		return err
	}
	return withDatabase(ctx, mongostoretest.EnvRSURI, func(client *mongo.Client, database string) error {
		if err := stored.Restore(ctx, client.Database(database), bytes.NewReader(dump)); err != nil {
			return err
		}
		facts, err := record(ctx, client.Database(database))
		return errors.Join(err, os.WriteFile(file, []byte(strings.Join(facts, "\n")+"\n"), 0o644))
	})
}
