package mongostoretest

import (
	"fmt"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// adminStore gives access to the data of a mongostore.Relay or an outbox.Bus. Its dynamic type is
// *admin.Executions for a relay, and *admin.Deliveries for a bus.
type adminStore = admin.Queries

func adminStoreOf(relay Relay) adminStore {
	switch relay := relay.(type) {
	case *mongostore.Relay:
		return admin.ForRelay(relay)
	case *outbox.Bus:
		return admin.ForBus(relay)
	}
	panic(fmt.Sprintf("mongostoretest: relay must be a *mongostore.Relay or an *outbox.Bus, got %T", relay))
}
