// Package hook passes the unexported admin queries of packages mongostore and outbox to package admin.
// The stores import this package, so it cannot name their types: those are type parameters.
package hook

import "reflect"

// Provider reaches the admin queries of a Store, and of the store behind a Runner (a relay or a bus).
type Provider[Store, Runner, Queries any] struct {
	OfStore  func(*Store) Queries
	OfRunner func(*Runner) (*Store, Queries)
}

// providers is keyed by the provider's type. It is written only during package initialization.
var providers = map[reflect.Type]any{}

// Register makes p available to Lookup. Each store package calls it from init.
func Register[Store, Runner, Queries any](p Provider[Store, Runner, Queries]) {
	providers[reflect.TypeOf(p)] = p
}

// Lookup returns the provider that was registered with these type arguments, and panics if there is none.
func Lookup[Store, Runner, Queries any]() Provider[Store, Runner, Queries] {
	return providers[reflect.TypeFor[Provider[Store, Runner, Queries]]()].(Provider[Store, Runner, Queries])
}
