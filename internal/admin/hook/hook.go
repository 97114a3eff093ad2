// Package hook passes the unexported admin queries of packages mongostore and outbox to package admin.
// Those two packages import hook, so hook cannot name their types and takes them as type parameters.
package hook

import "reflect"

// Provider gives access to a store's admin queries. OfStore takes the store. OfRunner takes a relay or an
// outbox bus, and also returns the store that it uses.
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
