// Command bridge exposes a Store over JSON lines, so that a Python process can use it as a harel store. It
// reads one request {"op", "args"} per line from stdin, writes one reply {"result"} or {"error"} per line to
// stdout, and exits at EOF.
//
//	bridge -uri mongodb://... -database NAME [-prefix harel_]
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"

	"github.com/execstore/mongostore"
)

func main() {
	uri := flag.String("uri", "", "MongoDB connection string")
	database := flag.String("database", "", "database name")
	prefix := flag.String("prefix", "", "collection name prefix; harel 0.9.0 uses harel_")
	flag.Parse()
	if err := run(context.Background(), *uri, mongostore.Config{Database: *database, Prefix: *prefix}); err != nil {
		fmt.Fprintln(os.Stderr, "bridge:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, uri string, cfg mongostore.Config) error {
	store, err := mongostore.Connect(ctx, uri, cfg)
	if err != nil {
		return err
	}
	err = store.Setup(ctx)
	if err == nil {
		err = serve(ctx, &bridge{store: store}, os.Stdin, os.Stdout)
	}
	return errors.Join(err, store.Close(ctx))
}

// serve handles requests until in reaches EOF.
func serve(ctx context.Context, b *bridge, in io.Reader, out io.Writer) error {
	lines := json.NewDecoder(bufio.NewReader(in))
	replies := json.NewEncoder(out)
	replies.SetEscapeHTML(false)
	for {
		var request struct {
			Op   string
			Args json.RawMessage
		}
		if err := lines.Decode(&request); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := replies.Encode(handleRequest(ctx, b, request.Op, request.Args)); err != nil {
			return err
		}
	}
}

func handleRequest(ctx context.Context, b *bridge, op string, args json.RawMessage) any {
	handle, known := operations[op]
	if !known {
		return errorReply(fmt.Errorf("unknown operation %q", op))
	}
	result, err := handle(b, ctx, args)
	if err != nil {
		return errorReply(err)
	}
	return map[string]any{"result": result}
}

// errorReply encodes err as a reply. A conflict has the fields of harel's StoreConflict, with found set to
// null if the execution does not exist.
func errorReply(err error) any {
	body := map[string]any{"type": "error", "message": err.Error()}
	if conflict, ok := errors.AsType[*mongostore.ConflictError](err); ok {
		body["type"], body["expected"], body["found"] = "conflict", conflict.Expected, nil
		if conflict.Actual != 0 {
			body["found"] = conflict.Actual
		}
	}
	return map[string]any{"error": body}
}
