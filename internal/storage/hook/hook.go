// Package hook lets other packages of this module call unexported code of packages mongostore, outbox and flow, without adding that
// code to the public API. The owner of the code calls [Register] from init, and a user calls [Lookup] with the same type arguments:
//
//	supportOf := hook.Lookup[flow.Engine, flow.Engine, hook.CronSupport[flow.Context]]().OfStore
//	logger := supportOf(engine).Logger()
//
// Importing the owners would be an import cycle, so hook takes their types as type parameters.
package hook

import (
	"context"
	"reflect"
)

// Provider gives the monitor and other tools access to a store's unexported queries. OfStore takes the store.
// OfRunner takes the store's mongostore.Relay or outbox.Bus, and also returns the store.
type Provider[Store, Runner, Queries any] struct {
	OfStore  func(*Store) Queries
	OfRunner func(*Runner) (*Store, Queries)
}

// providersByType holds each registered Provider. It is written only during package initialization.
var providersByType = map[reflect.Type]any{}

// Register makes p available to Lookup. Each store package calls it from init.
func Register[Store, Runner, Queries any](p Provider[Store, Runner, Queries]) {
	providersByType[reflect.TypeOf(p)] = p
}

// Lookup returns the provider that was registered with these type arguments, and panics if there is none.
func Lookup[Store, Runner, Queries any]() Provider[Store, Runner, Queries] {
	return providersByType[reflect.TypeFor[Provider[Store, Runner, Queries]]()].(Provider[Store, Runner, Queries])
}

// WorkerTransaction runs fn in a transaction, like outbox.Store.Transaction. If write conflicts or an overload persist, it stops
// retrying and returns an error made by runner.Postpone, so that the caller can free its worker and try again later.
type WorkerTransaction func(ctx context.Context, fn func(context.Context) error) error

type keepSettingsKey struct{}

// KeepStoredSettings returns a context for tools such as the command, whose Config may differ from the application's. With this
// context, Setup and Shard do not store the tool's Config as the shared settings. Adopt also does not use the tool's
// FinishedStatuses to change the finished_at that the application's commits wrote.
func KeepStoredSettings(ctx context.Context) context.Context {
	return context.WithValue(ctx, keepSettingsKey{}, true)
}

// KeepsStoredSettings reports whether ctx derives from KeepStoredSettings.
func KeepsStoredSettings(ctx context.Context) bool { return ctx.Value(keepSettingsKey{}) != nil }
