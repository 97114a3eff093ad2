package hook

import (
	"context"
	"log/slog"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// CronSupport is the part of a flow.Engine that package cron needs beyond the public API. The methods are documented on their
// implementations, in cron_support.go of package flow.
type CronSupport[Context any] interface {
	Logger() *slog.Logger
	HasWorkflow(w any) bool
	Step(c *Context, name string, fn func(context.Context) (bool, error)) (bool, error)
	AwaitSignal(c *Context, name, signal string, until time.Time) error
	TakeSignals(c *Context, take func(unread []runformat.Signal, readAt time.Time) (taken int)) error
	BlockIf(c *Context, err error)
}
