// Package surface records the observable behavior of the command and the monitor on the databases of
// package stored. The result is a list of one-line facts that scripts and bookmarks may rely on. A later
// release may add facts but must not remove any. Message wording is not recorded.
package surface

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// CommandLines covers every subcommand and flag, together with the lines of the other suites. The lines run in order, and the later
// ones modify the database.
var CommandLines = []string{
	"help", "help list", "list -h", "nonsense", "list -nonsense", "show", "show missing", "list -handler due",
	"doctor -json", "doctor -json -failing-after 2h",
	"stats -json", "stats -json -outbox", "stats -uri $URI -db $DB", "stats -uri $SILENT",
	"show stuck -prefix other_", "show e1 -outbox -outbox-prefix other_",
	"watch -json -every 1h", "watch -json -outbox -every 1h",
	"stuck -json", "stuck -json -limit 1", "stuck -json -causes", "stuck -json -outbox", "stuck -json -outbox -causes",
	"show -json stuck", "show -json leased", "show -json dead", "show -json due", "show -json -- done", "show -json -outbox e1",
	"trace -json stuck",
	"list -json", "list -json -limit 1", "list -json -status DONE,FAILED", "list -json -definition review",
	"list -json -parent stuck", "list -json -begins du", "list -json -label owner=ada",
	"list -json -outbox", "list -json -outbox -status waiting", "list -json -outbox -handler due",
	"list -json -outbox -key k2", "list -json -outbox -type closed",
	"bury -json outbox:stuck:1", "bury -json -yes -cause manual outbox:stuck:1", "bury -json -yes -outbox stuck:e1",
	"dead -json", "dead -json -limit 1", "dead -json -causes", "dead -json -cause 503", "dead -json -execution stuck",
	"dead -json -outbox", "dead -json -outbox -handler dead",
	"requeue -json -all", "requeue -json -execution dead", "requeue -json -yes -cause 503", "requeue -json -yes outbox:stuck:1",
	"requeue -json -yes -outbox -handler stuck",
	"purge -json -older 30d", "purge -json -yes -older 30d", "purge -json -yes -outbox -older 12h", "purge -json -yes -outbox -dead -older 12h",
	"show -json run", "show -json -flow run", "show -json -queue other run", "list -json -flow", "stats -json -flow", "stuck -json -flow",
	"signal -json run go", "signal -json -yes -key k run go true", "signal -json -yes run go nonsense", "resume -json -yes run",
	"signal -json -timely run go", "pause -json -definition missing -reason outage", "pause -json -handler stuck",
	"resume -json -definition missing", "resume -json -handler stuck",
	"cancel -json -yes missing", "cancel -json -yes run", "terminate -json -yes -reason manual run", "cancel -json -yes run",
	"version -json", "list -ids", "stuck -ids", "dead -ids", "stats -json -running -limit 1", "stats -running -ids", "list -json -finished",
	"pause -json -yes due", "list -json -paused", "resume -json -yes due", "interrupt -json -yes leased", "retry -json -cause 503", "retry -json -yes -all",
	"bury -json -yes outbox:stuck:1 -cause hopeless", "discard -json -execution stuck", "discard -json -yes -cause hopeless", "discard -json -all -outbox -handler dead",
	"repair -json -yes due", "repair -json -yes -all", "repair -json -all -accept-status DONE",
	"delete -json -yes due", "after-restore -json -yes",
	"setup -json -yes -by-definition", "setup -json -shard -split-at m",
	"setup -json -flow -limits", "limits -json", "limits repair -json missing", "limits set -json missing -stop",
	"limits set -json missing -key k -concurrency 1 -rate 1 -per 1m", "limits set -json missing -reset",
	"monitor -json -level operate -hide-payloads -listen 0 -host ops -no-password -password-file missing",
}

// Command runs CommandLines against db on the server at uri, and returns the program's exit codes and JSON
// fields as facts.
func Command(ctx context.Context, program, uri string, db *mongo.Database) ([]string, error) {
	silent, err := net.Listen("tcp", "127.0.0.1:0") // a server that never responds
	if err != nil {
		return nil, err
	}
	defer func() { _ = silent.Close() }()
	r := &commandRecorder{program: program, variables: map[string]string{
		"URI": uri, "DB": db.Name(), "SILENT": "mongodb://" + silent.Addr().String() + "/?serverSelectionTimeoutMS=100",
	}}
	if err := r.interruptWhileConnecting(ctx, silent); err != nil {
		return nil, err
	}
	if err := writeRun(ctx, db); err != nil {
		return nil, err
	}
	if err := r.runAll(ctx, CommandLines); err != nil {
		return nil, err
	}
	if _, err := db.Collection("executions").InsertOne(ctx, bson.M{"_id": "malformed", "version": "one", "data": 5}); err != nil {
		return nil, err
	}
	err = r.run(ctx, "list -json -begins malformed")
	return sortFacts(r.facts), err
}

// commandWith returns a function like Command that runs only the given lines.
func commandWith(lines []string) func(context.Context, string, string, *mongo.Database) ([]string, error) {
	return func(ctx context.Context, program, uri string, db *mongo.Database) ([]string, error) {
		r := &commandRecorder{program: program, variables: map[string]string{"URI": uri, "DB": db.Name(), "SPACE": " "}}
		err := r.runAll(ctx, lines)
		return sortFacts(r.facts), err
	}
}

// writeRun stores a workflow run that is retrying its second step. The incident database has none.
func writeRun(ctx context.Context, db *mongo.Database) error {
	store, err := mongostore.New(db.Client(), mongostore.Config{Database: db.Name(), Prefix: "flow_"})
	if err != nil {
		return err
	}
	at := time.Date(2024, 1, 1, 0, 0, 0, 0, time.UTC)
	run := struct {
		mongostore.Header
		Generation bson.ObjectID  `json:"generation"`
		Calls      map[string]any `json:"calls"`
	}{
		mongostore.Header{ID: "run", DefinitionID: "order", Status: "RETRYING", ActivePath: "step ship", Outcome: "503"}, bson.NewObjectIDFromTimestamp(at),
		map[string]any{"step ship": bson.M{"since": at, "until": at, "attempts": 1, "error": "503", "pending": true}},
	}
	if _, err := store.Commit(ctx, &run, mongostore.Changes{}); err != nil {
		return err
	}
	id := bson.D{{Key: "gen", Value: run.Generation}, {Key: "run", Value: run.ID}, {Key: "name", Value: "step charge"}}
	_, err = db.Collection("flow_checkpoints").InsertOne(ctx, bson.M{"_id": id, "kind": "result", "data": "true", "attempts": 1, "at": at, "seq": 1, "duration": 0})
	return errors.Join(err, store.Close(ctx))
}

type commandRecorder struct {
	program   string
	variables map[string]string
	facts     []string
}

func (r *commandRecorder) addFact(format string, args ...any) {
	r.facts = append(r.facts, fmt.Sprintf(format, args...))
}

func sortFacts(facts []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(facts)))
}

func (r *commandRecorder) runAll(ctx context.Context, lines []string) error {
	for _, line := range lines {
		if err := r.run(ctx, line); err != nil {
			return fmt.Errorf("%s: %w", line, err)
		}
	}
	return nil
}

func (r *commandRecorder) interruptWhileConnecting(ctx context.Context, silent net.Listener) error {
	cmd := exec.CommandContext(ctx, r.program, "stats", "-db", "shop", "-uri", "mongodb://"+silent.Addr().String())
	if err := cmd.Start(); err != nil {
		return err
	}
	exited := make(chan struct{})
	defer close(exited)
	go func() {
		if conn, err := silent.Accept(); err == nil {
			_ = cmd.Process.Signal(os.Interrupt)
			<-exited
			_ = conn.Close()
		}
	}()
	_ = cmd.Wait() // only the exit code matters
	r.addFact("stats, interrupted: exit code %d", cmd.ProcessState.ExitCode())
	return nil
}

func (r *commandRecorder) run(ctx context.Context, line string) error {
	words, input, hasInput := strings.Cut(line, " <<< ") // the text for standard input follows, as in bash
	args := strings.Fields(words)
	for i, arg := range args {
		args[i] = os.Expand(arg, func(name string) string { return r.variables[name] })
	}
	cmd := exec.CommandContext(ctx, r.program, args...)
	cmd.Env = []string{"MONGOSTORE_URI=" + r.variables["URI"], "MONGOSTORE_DB=" + r.variables["DB"]}
	if hasInput {
		cmd.Stdin = strings.NewReader(input)
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	var rows []map[string]any
	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		if args[0] == "watch" {
			err = errors.Join(err, cmd.Process.Signal(os.Interrupt))
		}
		if slices.Contains(args, "-json") {
			var row map[string]any
			err = errors.Join(err, json.Unmarshal(lines.Bytes(), &row))
			rows = append(rows, row)
		}
	}
	_ = cmd.Wait() // only the exit code matters
	r.addFact("%s: exit code %d", line, cmd.ProcessState.ExitCode())
	r.addRows(line, args, rows)
	return err
}

// addRows records the JSON fields of each subcommand, and the row IDs that each command line selects.
func (r *commandRecorder) addRows(line string, args []string, rows []map[string]any) {
	command := args[0]
	if slices.Contains(args, "-outbox") {
		command += " -outbox"
	} else if slices.Contains(args, "-flow") {
		command += " -flow"
	}
	var ids []any
	for _, row := range rows {
		r.addFields(command+": field ", row)
		switch {
		case row["id"] != nil:
			ids = append(ids, row["id"])
		case row["action"] != nil:
			r.addFact("%s: %v, found %v, done %v", line, row["action"], row["found"], row["done"])
		case row["position"] != nil:
			r.addFact("%s: item %v of attempt %v, value %v", line, row["position"], row["attempt"], row["value"])
		case row["holders"] != nil: // not the starts, which expire by the system's clock
			r.addFact("%s: limit %v, holders %v, waiting %v", line, row["name"], row["holders"], row["waiting"])
		}
	}
	if ids != nil {
		r.addFact("%s: rows %v", line, ids)
	}
}

// enumField matches JSON fields with enumerated values, which scripts may compare.
var enumField = regexp.MustCompile(`\.(level|check|kind|status|ended_by)$|^schedules: field \.(state|last_status)$`)

func (r *commandRecorder) addFields(path string, value any) {
	switch value := value.(type) {
	case map[string]any:
		for name, field := range value {
			r.addFields(path+"."+name, field)
		}
	case []any:
		for _, element := range value {
			r.addFields(path+"[]", element)
		}
	default:
		r.addFact("%s %T", path, value)
		if enumField.MatchString(path) {
			r.addFact("%s = %v", path, value)
		}
	}
}
