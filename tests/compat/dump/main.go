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
	"strings"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	"github.com/execstore/mongostore/tests/compat/surface"
)

func main() {
	if len(os.Args) != 3 {
		fmt.Fprintln(os.Stderr, "usage: dump FOLDER COMMAND")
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
		recordIncident(ctx, dir, os.Args[2]),
	)
	if err != nil {
		fmt.Fprintln(os.Stderr, "dump:", err)
		os.Exit(1)
	}
}

// recordIncident dumps the incident database, and records the command and the monitor on a copy each.
func recordIncident(ctx context.Context, dir, command string) error {
	withIncident := func(work func(db *mongo.Database) error) error {
		return on(ctx, mongostoretest.EnvRSURI, func(client *mongo.Client, database string) error {
			if err := stored.WriteIncident(ctx, client.Database(database)); err != nil {
				return err
			}
			return work(client.Database(database))
		})
	}
	writeFacts := func(name string, facts []string) error {
		return os.WriteFile(filepath.Join(dir, name), []byte(strings.Join(facts, "\n")+"\n"), 0o644)
	}
	return errors.Join(
		withIncident(func(db *mongo.Database) error {
			seen, err := stored.ReadIncident(ctx, db)
			return errors.Join(err, write(ctx, db, filepath.Join(dir, "incident"), map[string]any{"incident": seen}))
		}),
		withIncident(func(db *mongo.Database) error {
			facts, err := surface.Command(ctx, command, os.Getenv(mongostoretest.EnvRSURI), db)
			return errors.Join(err, writeFacts("command.txt", facts))
		}),
		withIncident(func(db *mongo.Database) error {
			facts, err := surface.Monitor(ctx, db)
			return errors.Join(err, writeFacts("monitor.txt", facts))
		}),
	)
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
