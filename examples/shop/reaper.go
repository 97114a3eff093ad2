package main

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// reaper aborts the transactions of killed workers. Such a transaction stays open on the server and keeps its
// write locks for transactionLifetimeLimitSeconds (60 by default), which blocks that customer's orders. A
// supervisor that knows a process is dead can abort its transactions immediately.
type reaper struct {
	admin      *mongo.Database
	killedApps []string // application names of the killed workers
	aborted    int
}

// appName returns the application name that identifies a process's connections on the server.
func appName(cfg config, pid int) string { return fmt.Sprintf("%s process %d", cfg.Database, pid) }

// reap kills the sessions in which killed workers have an open transaction.
func (r *reaper) reap(ctx context.Context) error {
	if len(r.killedApps) == 0 {
		return nil
	}
	cur, err := r.admin.Aggregate(ctx, bson.A{
		bson.D{{Key: "$currentOp", Value: bson.D{{Key: "idleSessions", Value: true}}}},
		bson.D{{Key: "$match", Value: bson.D{{Key: "appName", Value: bson.D{{Key: "$in", Value: r.killedApps}}}, {Key: "transaction", Value: bson.D{{Key: "$exists", Value: true}}}}}},
	})
	if err != nil {
		return err
	}
	var open []struct {
		LSID struct {
			ID bson.RawValue `bson:"id"`
		} `bson:"lsid"`
	}
	if err := cur.All(ctx, &open); err != nil || len(open) == 0 {
		return err
	}
	sessions := make(bson.A, 0, len(open))
	for _, op := range open {
		sessions = append(sessions, bson.D{{Key: "id", Value: op.LSID.ID}})
	}
	r.aborted += len(open)
	return r.admin.RunCommand(ctx, bson.D{{Key: "killSessions", Value: sessions}}).Err()
}
