// Limitspeer is a test process that serves the limit "l", for whose keys it declares QUOTA, a flow.Quota as JSON.
//
//	limitspeer URI DATABASE NAME QUOTA
//
// Each line of stdin has a command and the time on the process's clock, in Unix seconds. The reply is "done", or one line with the
// command's error and the damage that it has reported. It is separate from flowpeer, which must compile with a release that lacks limits.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/workflows"
)

func main() {
	var quota flow.Quota
	if len(os.Args) != 5 || json.Unmarshal([]byte(os.Args[4]), &quota) != nil {
		fmt.Fprintln(os.Stderr, "usage: limitspeer URI DATABASE NAME QUOTA")
		os.Exit(2)
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3], quota); err != nil {
		fmt.Fprintln(os.Stderr, "limitspeer:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, uri, database, name string, quota flow.Quota) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(ctx) }() // the process is exiting
	var lastDamage atomic.Pointer[mongostore.DamagedError]
	clock := mongostoretest.NewClock(workflows.Epoch)
	app, err := workflows.New(client, mongostore.Config{
		Database: database, Clock: clock, OpTimeout: 2 * time.Minute, OnDamaged: lastDamage.Store, Logger: slog.New(slog.DiscardHandler),
	}, workflows.Options{Name: name, Configure: func(o *flow.Options) { o.Limits = map[string]flow.Limit{"l": {PerKey: quota}} }})
	if err != nil {
		return err
	}
	engine := app.Engines[""]
	set, err := limits.Open(engine.Store())
	if err != nil {
		return err
	}
	admin.ForStore(engine.Store()).ExtendClaimTimeout() // a claim that times out can fail a drain, or leave a lease that never expires
	admin.ForStore(set.Store()).ExtendClaimTimeout()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var command string
		var now int64
		if _, err := fmt.Sscan(lines.Text(), &command, &now); err != nil {
			return err
		}
		clock.Advance(time.Unix(now, 0).Sub(clock.Now()))
		err := errors.Join(execute(ctx, engine, set, command), set.Flush(ctx))
		if damage := lastDamage.Swap(nil); damage != nil {
			err = errors.Join(err, damage)
		}
		if err != nil {
			fmt.Printf("%q\n", err.Error())
			continue
		}
		fmt.Println("done")
	}
	return app.Close(ctx)
}

func execute(ctx context.Context, engine *flow.Engine, set *limits.Set, command string) (err error) {
	switch verb, id, _ := strings.Cut(command, ":"); verb {
	case "drain":
		_, err = engine.Drain(ctx)
	case "signal": // as in "signal:ID"
		err = engine.Signal(ctx, id, "go", "now", "")
	case "raise-total":
		err = engine.SetQuota(ctx, "l", "", &flow.Quota{Concurrency: 100})
	case "restore-total":
		err = engine.SetQuota(ctx, "l", "", nil)
	case "repair": // as the command "limits repair" does
		_, err = set.Repair(ctx, "l")
	default:
		err = fmt.Errorf("unknown command %q", command)
	}
	return err
}
