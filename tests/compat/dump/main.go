// Dump populates test databases using the release it is built with, and saves them to a directory: documents
// and indexes as Extended JSON, and the values that the release reads from them. The freeze command runs it.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	"github.com/execstore/mongostore/tests/compat/workflows"
)

func main() {
	if len(os.Args) != 3 {
		fmt.Fprintln(os.Stderr, "usage: dump DIR COMMAND")
		os.Exit(2)
	}
	ctx, dir := context.Background(), os.Args[1]
	err := errors.Join(
		// Use a standalone server: on a replica set, sequence numbers are not reserved in blocks.
		withDatabase(ctx, mongostoretest.EnvURI, func(client *mongo.Client, database string) error {
			held, err := stored.WriteExecutions(ctx, client, database)
			if err != nil {
				return err
			}
			results := map[string]any{"held": held}
			for _, prefix := range []string{"", stored.Binary} {
				if results[prefix+"executions"], err = stored.ReadExecutions(ctx, client, database, prefix); err != nil {
					return err
				}
			}
			return writeFixtures(ctx, client.Database(database), filepath.Join(dir, "executions"), results)
		}),
		withDatabase(ctx, mongostoretest.EnvRSURI, func(client *mongo.Client, database string) error {
			held, err := stored.WriteOutbox(ctx, client, database)
			if err != nil {
				return err
			}
			results, err := stored.ReadOutbox(ctx, client, database)
			if err != nil {
				return err
			}
			return writeFixtures(ctx, client.Database(database), filepath.Join(dir, "outbox"), map[string]any{"held": held, "outbox": results})
		}),
		recordUnchecked(ctx, dir),
		recordSuites(ctx, dir, os.Args[2]),
	)
	if err != nil {
		fmt.Fprintln(os.Stderr, "dump:", err)
		os.Exit(1)
	}
}

// recordUnchecked dumps the runs that only a release with optional checks can damage.
func recordUnchecked(ctx context.Context, dir string) error {
	if !workflows.HasStrictOption() {
		return nil
	}
	return withDatabase(ctx, mongostoretest.EnvRSURI, func(client *mongo.Client, database string) error {
		db := client.Database(database)
		writeErr := stored.WriteUnchecked(ctx, db)
		runs, readErr := stored.ReadUnchecked(ctx, db)
		return errors.Join(writeErr, readErr, writeFixtures(ctx, db, filepath.Join(dir, "unchecked"), map[string]any{"runs": runs}))
	})
}

// withDatabase calls work with a temporary database on the server whose URI is in $envVar.
func withDatabase(ctx context.Context, envVar string, work func(*mongo.Client, string) error) error {
	client, err := mongo.Connect(options.Client().ApplyURI(os.Getenv(envVar)))
	if err != nil {
		return fmt.Errorf("%s: %w", envVar, err)
	}
	database := fmt.Sprintf("dump_%d", os.Getpid())
	return errors.Join(work(client, database), client.Database(database).Drop(ctx), client.Disconnect(ctx))
}

// writeFixtures dumps db to name.jsonl, and writes the values read from db to name.json.
func writeFixtures(ctx context.Context, db *mongo.Database, name string, results any) error {
	var text, dump bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", " ")
	if err := errors.Join(encoder.Encode(results), stored.Dump(ctx, db, &dump)); err != nil {
		return err
	}
	return errors.Join(os.WriteFile(name+".json", text.Bytes(), 0o644), os.WriteFile(name+".jsonl", dump.Bytes(), 0o644))
}
