// Dump writes a database with the release that it is built with, and puts it into a folder:
// documents and indexes as Extended JSON, and what the release reads from them. It is
// called by package freeze.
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
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: dump FOLDER")
		os.Exit(2)
	}
	ctx, dir := context.Background(), os.Args[1]
	err := errors.Join(
		// A standalone: of a replica set the numbers of executions are not reserved.
		on(ctx, mongostoretest.EnvURI, func(client *mongo.Client, database string) error {
			held, err := stored.WriteExecutions(ctx, client, database)
			if err != nil {
				return err
			}
			seen := map[string]any{"held": held}
			for _, prefix := range []string{"", stored.Binary} {
				if seen[prefix+"executions"], err = stored.ReadExecutions(ctx, client, database, prefix); err != nil {
					return err
				}
			}
			return write(ctx, client.Database(database), filepath.Join(dir, "executions"), seen)
		}),
		on(ctx, mongostoretest.EnvRSURI, func(client *mongo.Client, database string) error {
			held, err := stored.WriteOutbox(ctx, client, database)
			if err != nil {
				return err
			}
			seen, err := stored.ReadOutbox(ctx, client, database)
			if err != nil {
				return err
			}
			return write(ctx, client.Database(database), filepath.Join(dir, "outbox"), map[string]any{"held": held, "outbox": seen})
		}),
	)
	if err != nil {
		fmt.Fprintln(os.Stderr, "dump:", err)
		os.Exit(1)
	}
}

// on works with a database of its own on the server that a variable names.
func on(ctx context.Context, variable string, work func(*mongo.Client, string) error) error {
	client, err := mongo.Connect(options.Client().ApplyURI(os.Getenv(variable)))
	if err != nil {
		return fmt.Errorf("%s: %w", variable, err)
	}
	database := fmt.Sprintf("dump_%d", os.Getpid())
	return errors.Join(work(client, database), client.Database(database).Drop(ctx), client.Disconnect(ctx))
}

// write makes name.jsonl of the database and name.json of what was read from it.
func write(ctx context.Context, db *mongo.Database, name string, seen any) error {
	var text, dump bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", " ")
	if err := errors.Join(encoder.Encode(seen), stored.Dump(ctx, db, &dump)); err != nil {
		return err
	}
	return errors.Join(os.WriteFile(name+".json", text.Bytes(), 0o644), os.WriteFile(name+".jsonl", dump.Bytes(), 0o644))
}
