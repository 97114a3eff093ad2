package admin

import (
	"context"
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
)

// FlowSupportOf returns the unexported methods of store on which package flow is built.
func FlowSupportOf(store *mongostore.Store) FlowSupport { return hook.FlowSupport(store).(FlowSupport) }

// FlowSupport is the part of a mongostore.Store that only package flow and its tools use. The methods are documented on their
// implementations, in flow_*.go and pause_definition*.go of package mongostore.
type FlowSupport interface {
	RunLeases
	RunNotifications
	Queue(name string) (*mongostore.Store, error)
	Origin() (*mongostore.Store, string)
	Config() mongostore.Config
	HasCustomClock() bool
	Executions() *mongox.DurableCollection
	Checkpoints() *mongox.DurableCollection
	Counters() *mongox.DurableCollection
	Find(ctx context.Context, q document.Query) ([]bson.Raw, error)
	InstallPurgeHook(h hook.PurgeHook) hook.PurgeHook
	WithOpTimeout(ctx context.Context) (context.Context, context.CancelFunc)
	Encode(field string, v any, readAs reflect.Type) (data []byte, isJSON bool, err error)
	Decode(data []byte, isJSON bool, v any) error
	AddSecondEventID(ch *mongostore.Changes, id string)
	HasProcessedInRanges(ctx context.Context, id string, ranges ...document.EventIDRange) ([]bool, error)
	DeleteOrphanedIDs(ctx context.Context) error
	Carry(ctx context.Context, id string) map[string]string
	ValidateLabels(field string, labels map[string]string) error
	WrapSetupError(coll *mongox.DurableCollection, err error) error

	// For the pauses of workflows.
	PauseDefinition(ctx context.Context, name, reason string) (bool, error)
	ResumeDefinition(ctx context.Context, name string) (bool, error)
	RereadPausedDefinitions(ctx context.Context) ([]string, error)
	DefinitionPauses(ctx context.Context) ([]document.DefinitionPause, error)

	// For concurrency and rate limits.
	Limits() (*mongostore.Store, error)
	FindAsLoad(ctx context.Context, q document.Query, mustBeCurrent bool) ([]bson.Raw, error)
	LatestReader(ctx context.Context) (*mongo.Collection, error)
	CommitUnlessLeased(ctx context.Context, run mongostore.Execution) error
	Nudge(ctx context.Context, id string, conditions ...bson.E) (isNudged bool, _ error)
	InstallFlusher(f hook.Flusher) hook.Flusher
	WakeDrain(relay *mongostore.Relay)
}

// RunLeases lets package flow check and commit a run in ways that depend on the run's lease or pause.
type RunLeases interface {
	LoadHandedOver(ctx context.Context, id string, run mongostore.Execution) (byConfigClock, bySystemClock time.Time, ok bool)
	LoadCurrent(ctx context.Context, id string, run mongostore.Execution) error
	CheckRun(ctx context.Context, run mongostore.Execution) (hook.RunState, error)
	DeleteIfUnchanged(ctx context.Context, run mongostore.Execution) (isDeleted bool, _ error)
	WasBuried(event mongostore.OutboxEntry) bool
	PausedDefinitions(ctx context.Context) ([]string, error)
	CheckPause(ctx context.Context, id string) (isPaused, isLeased bool, _ error)
	CommitWhilePaused(ctx context.Context, run mongostore.Execution, changes *mongostore.Changes) error
	CommitUnderLease(ctx context.Context, run mongostore.Execution, token string, restartsAttemptCount bool) error
}

// RunNotifications lets package flow learn of a run's commits in other processes without a poll.
type RunNotifications interface {
	WatchForeignCommits(id string, onChange func()) (stop func())
	WatchOutcomes(id string, onChange func()) (stop func())
	NotifyOfOutcome(id string)
	KeepListening() (release func())
	AreNotificationsPrompt() bool
	AfterCommit(ctx context.Context, run *mongostore.Header, fn func())
	ForgetNotifications(ctx context.Context, ids []string) error
}
