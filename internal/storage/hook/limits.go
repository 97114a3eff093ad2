package hook

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
)

// LimitSupport is the part of a mongostore.Store that package flow uses for limits. The methods are documented on their
// implementations, in flow_support.go of package mongostore.
type LimitSupport[Store any] interface {
	Limits() (*Store, error)
	Executions() *mongox.DurableCollection
	Find(ctx context.Context, q document.Query) ([]bson.Raw, error)
	FindAsLoad(ctx context.Context, q document.Query, mustBeCurrent bool) ([]bson.Raw, error)
	LatestReader(ctx context.Context) (*mongo.Collection, error)
	CommitUnlessLeased(ctx context.Context, run any) error
	Nudge(ctx context.Context, id string, conditions ...bson.E) (isNudged bool, _ error)
	InstallFlusher(f Flusher) Flusher
	WakeDrain(relay any)
}

// Flusher is a component with background work. Store.Close calls Flush to wait for that work.
type Flusher interface {
	Flush(ctx context.Context) error
}
