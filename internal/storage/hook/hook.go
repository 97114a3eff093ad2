// Package hook lets packages admin and flow call unexported code of packages mongostore and outbox, which register
// it here. Importing those packages would be a cycle, so hook takes their types as type parameters.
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

// WorkerTransaction is like outbox.Store.Transaction, but returns an error of runner.Postpone if a conflict or an overload lasts.
type WorkerTransaction func(ctx context.Context, fn func(context.Context) error) error

type keepSettingsKey struct{}

// KeepStoredSettings returns a ctx with which Setup and Shard do not record the store's Config. It is for tools,
// whose Config is not that of the application. Nor does Adopt apply FinishedStatuses to the application's commits.
func KeepStoredSettings(ctx context.Context) context.Context {
	return context.WithValue(ctx, keepSettingsKey{}, true)
}

// KeepsStoredSettings reports whether ctx derives from KeepStoredSettings.
func KeepsStoredSettings(ctx context.Context) bool { return ctx.Value(keepSettingsKey{}) != nil }
