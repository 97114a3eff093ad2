package sharding

import (
	"context"
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Poll is a find command that queries for due work. Its results may be cut off at 16 MiB.
type Poll struct {
	Coll               *mongo.Collection
	ReadConcern        string // level, such as "majority"
	Filter             bson.D
	Fields, Sort, Hint any // each may be nil
	Skip, Limit        int

	// MinTimeout is a lower bound on the poll's timeout. Only tests set it.
	MinTimeout time.Duration
	// ReadAll runs the same query as a plain find, which waits for every shard.
	ReadAll func(context.Context) ([]bson.Raw, error)
}

// Poll runs q with a short timeout, and accepts partial results. After an error it falls back to a plain find, which the
// driver retries. The fallback also covers MongoDB 6.0, which cannot combine a timeout with partial results.
func (r *router) Poll(ctx context.Context, q Poll) (docs []bson.Raw, partial bool, err error) {
	timeout := max(r.pollTimeouts.next(), q.MinTimeout)
	driverCtx, cancel := hideDeadline(ctx)
	reply, err := q.Coll.Database().RunCommand(driverCtx, q.command(timeout)).Raw()
	cancel()
	if err != nil {
		return Direct.Poll(ctx, q)
	}
	batch, _ := rawbson.LookupNested(reply, "cursor", "firstBatch").ArrayOK()
	for e := range rawbson.Elements(bson.Raw(batch)) {
		doc, _ := e.Value().DocumentOK()
		docs = append(docs, doc)
	}
	partial, _ = rawbson.LookupNested(reply, "cursor", "partialResultsReturned").BooleanOK()
	r.pollTimeouts.record(partial, len(docs) > 0)
	return docs, partial, nil
}

func (r *router) IsDegraded() bool { return r.pollTimeouts.isDegraded() }

// command builds the find command by hand, because the driver's Find cannot set maxTimeMS.
func (q Poll) command(timeout time.Duration) bson.D {
	command := bson.D{
		{Key: "find", Value: q.Coll.Name()}, {Key: "filter", Value: q.Filter},
		{Key: "skip", Value: q.Skip}, {Key: "limit", Value: q.Limit},
		{Key: "batchSize", Value: rawbson.MaxBatchSize}, {Key: "singleBatch", Value: true},
		{Key: "readConcern", Value: rawbson.Op("level", q.ReadConcern)},
		{Key: "allowPartialResults", Value: true}, {Key: "maxTimeMS", Value: timeout.Milliseconds()},
	}
	for _, optional := range (bson.D{{Key: "projection", Value: q.Fields}, {Key: "sort", Value: q.Sort}, {Key: "hint", Value: q.Hint}}) {
		if optional.Value != nil {
			command = append(command, optional)
		}
	}
	return command
}

// hideDeadline returns a context that ends with ctx, but has no deadline. From a deadline, the driver would add a second
// maxTimeMS to the poll's command, and the server would reject that command.
func hideDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	hidden, cancel := context.WithCancel(clientTimeoutApplied{context.WithoutCancel(ctx)})
	stop := context.AfterFunc(ctx, cancel)
	return hidden, func() { stop(); cancel() }
}

// clientTimeoutApplied keeps the driver from applying the client's Timeout option. The driver has no public way to do
// that, so Value returns true for the private context key with which the driver marks the timeout as already applied.
type clientTimeoutApplied struct{ context.Context }

func (c clientTimeoutApplied) Value(key any) any {
	if reflect.TypeOf(key).String() == "csot.clientLevel" {
		return true
	}
	return c.Context.Value(key)
}
