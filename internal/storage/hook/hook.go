// Package hook lets other packages of this module call unexported code of packages mongostore, outbox and flow, without adding that
// code to the public API.
//
// The owner of the code sets a variable of this package from init. The variables use any, because importing the owners would be an
// import cycle. The user of a variable declares an interface with the real types, and asserts it once:
//
//	func FlowSupportOf(store *mongostore.Store) FlowSupport { return hook.FlowSupport(store).(FlowSupport) }
//
// To expose another method, write it on the owner's type and add it to that interface.
package hook

import (
	"context"
	"errors"
)

// ErrOtherInput is in the error of a flow.Workflow.Start whose ID has a run with another input. Package cron ignores that error.
var ErrOtherInput = errors.New("flow: the ID belongs to a run with another input")

// Package mongostore sets these, and package admin uses them.
var (
	ExecutionQueries func(store any) (queries any)
	RelayQueries     func(relay any) (store, queries any)
	FlowSupport      func(store any) (support any)
)

// Package outbox sets these, and package admin uses them.
var (
	DeliveryQueries func(store any) (queries any)
	BusQueries      func(bus any) (store, queries any)
)

// WorkerTransaction runs fn in a transaction of an *outbox.Store, like its method Transaction. If write conflicts or an overload persist,
// it stops retrying and returns an error made by runner.Postpone, so that the caller can free its worker and try again later. Package
// outbox sets it, and package flow uses it.
var WorkerTransaction func(ctx context.Context, store any, fn func(context.Context) error) error

// Package flow sets these.
var (
	EngineControl func(engine any) (control any) // for package runquery
	CronSupport   func(engine any) (support any) // for package cron
	SavedRuns     func(engine any) (runs any)    // for package mongostoretest
)

type keepSettingsKey struct{}

// KeepStoredSettings returns a context for tools such as cmd/mongostore, whose Config may differ from the application's. With this
// context, Setup and Shard do not store the tool's Config as the shared settings. Adopt also does not use the tool's FinishedStatuses
// to change the finished_at that the application's commits wrote.
func KeepStoredSettings(ctx context.Context) context.Context {
	return context.WithValue(ctx, keepSettingsKey{}, true)
}

// KeepsStoredSettings reports whether ctx derives from KeepStoredSettings.
func KeepsStoredSettings(ctx context.Context) bool { return ctx.Value(keepSettingsKey{}) != nil }
