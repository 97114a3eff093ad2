package hook

import "context"

// RunLeases lets package flow follow and commit a run while it holds the run's lease. Each run is a
// mongostore.Execution. The methods are documented on their implementations, in queues_leases.go of package mongostore.
type RunLeases interface {
	CheckRun(ctx context.Context, run any) (RunState, error)
	CommitUnderLease(ctx context.Context, run any, token string, restartsAttemptCount bool) error
}

// RunState is the part of a run's document that can be read without its snapshot.
type RunState struct {
	HasChanged bool // the run was committed or deleted since it was loaded
	IsPaused   bool
	LeaseToken string // empty if nobody holds the lease
}
