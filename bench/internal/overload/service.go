// Package overload offers a service more work than it can do, and measures how it copes and recovers. It does
// not import the library, so both revisions share it.
package overload

import (
	"context"
	"log/slog"
	"strings"
)

// MaxSteps is the maximum number of steps in a job.
const MaxSteps = 3

// Service is a part of the library that stores jobs and executes them.
type Service struct {
	Submit          func(ctx context.Context, job int) error // stores the job, and does not wait for its execution
	Run             func(ctx context.Context) error          // executes jobs until ctx is done
	CountUnfinished func(ctx context.Context) (int64, error) // by the database, including dead letters
}

// Observer receives a Service's reports. Its methods are safe for concurrent use.
type Observer interface {
	// RecordExecution records one execution of a step. A handler is step 0.
	RecordExecution(job, step int)
	// RecordDone records that the job's code has reached its end.
	RecordDone(job int)
	// RecordLostLease records a lease that was lost or could not be updated.
	RecordLostLease()
}

// lostLeaseMessage is part of the warning that the relay and the bus log for each lost lease.
const lostLeaseMessage = "lease was lost"

// NewLostLeaseLogger returns a logger that reports lost leases to o. Package flow has no other way to observe them.
func NewLostLeaseLogger(o Observer) *slog.Logger { return slog.New(lostLeaseHandler{o}) }

type lostLeaseHandler struct{ observer Observer }

func (h lostLeaseHandler) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }
func (h lostLeaseHandler) WithAttrs([]slog.Attr) slog.Handler           { return h }
func (h lostLeaseHandler) WithGroup(string) slog.Handler                { return h }

func (h lostLeaseHandler) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, lostLeaseMessage) {
		h.observer.RecordLostLease()
	}
	return nil
}
