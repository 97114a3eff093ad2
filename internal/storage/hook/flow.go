package hook

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// FlowSupport is the part of a mongostore.Store that only package flow uses. The methods are documented on
// their implementations, in flow_support.go of package mongostore.
type FlowSupport[Store, Config any] interface {
	RunLeases
	LimitSupport[Store]
	Queue(name string) (*Store, error)
	Origin() (*Store, string)
	Config() Config
	HasCustomClock() bool
	Checkpoints() *mongox.DurableCollection
	Counters() *mongox.DurableCollection
	InstallPurgeHook(h PurgeHook) PurgeHook
	WithOpTimeout(ctx context.Context) (context.Context, context.CancelFunc)
	Encode(id, field string, v any) (data []byte, isJSON bool, err error)
	Decode(data []byte, isJSON bool, v any) error
	Carry(ctx context.Context, id string) map[string]string
	ValidateLabels(field string, labels map[string]string) error
	WrapSetupError(coll *mongox.DurableCollection, err error) error
}

// PurgeHook lets package flow delete the checkpoints of the runs that Store.Purge deletes.
type PurgeHook interface {
	// SelectKept returns those of the finished executions that Purge must keep.
	SelectKept(ctx context.Context, ids []string) ([]string, error)
	// BeforePurge is called before each batch is deleted, and an error ends the purge. Purge calls the returned function once it has
	// tried to delete the batch. That function must not assume that the executions are gone, because any deletion may have failed.
	BeforePurge(ctx context.Context, ids []string) (after func(context.Context) error, err error)
}

// RunLeases lets package flow check and commit a run in ways that depend on the run's lease or pause. Each run argument is a
// mongostore.Execution. The methods are documented on their implementations, in flow_support.go of package mongostore.
type RunLeases interface {
	LoadHandedOver(ctx context.Context, id string, run any) (byConfigClock, bySystemClock time.Time, ok bool)
	LoadCurrent(ctx context.Context, id string, run any) error
	CheckRun(ctx context.Context, run any) (RunState, error)
	DeleteIfUnchanged(ctx context.Context, run any) (isDeleted bool, _ error)
	WasBuried(event any) bool
	CheckPause(ctx context.Context, id string) (isPaused, isLeased bool, _ error)
	CommitWhilePaused(ctx context.Context, run, changes any) error
	CommitUnderLease(ctx context.Context, run any, token string, restartsAttemptCount bool) error
}

// RunState is the part of a run's document that can be read without its snapshot.
type RunState struct {
	HasChanged bool // the run was committed or deleted since it was loaded
	IsPaused   bool
	LeaseToken string // empty if nobody holds the lease
}
